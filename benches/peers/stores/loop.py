"""The load generator: a closed loop on plain sockets, so that every store pays the same small cost for its client."""

import random
import select
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass

from processes import Failed
from stores.store import CACHED_USERS, Call, Data, Session, user

STALL_SECONDS = 30

Request = Callable[[Session, Data, random.Random], Call]


def get(session: Session, data: Data, rng: random.Random) -> Call:
    return session.get(f"u{int(rng.random() * data.users)}")


def cached_get(session: Session, data: Data, rng: random.Random) -> Call:
    return session.get(f"u{int(rng.random() * min(data.users, CACHED_USERS))}")


def put(session: Session, data: Data, rng: random.Random) -> Call:
    return session.put(f"u{int(rng.random() * data.users)}", user(rng))


def mix(session: Session, data: Data, rng: random.Random) -> Call:
    return (put if rng.random() < 0.05 else get)(session, data, rng)


def sign_up(session: Session, _data: Data, _rng: random.Random) -> Call:
    return session.sign_up(f"{uuid.uuid4().hex}@example.com")


def transfer(session: Session, data: Data, rng: random.Random) -> Call:
    payer, payee = rng.sample(range(data.wallets), 2)
    return session.transfer(f"w{payer}", f"w{payee}")


def latest(session: Session, data: Data, rng: random.Random) -> Call:
    return session.latest(f"a{int(rng.random() * data.authors)}")


@dataclass(slots=True)
class Running:
    session: Session
    call: Call
    started: float
    reply: bytes = b""


def run(sessions: list[Session], request: Request, data: Data, seconds: float) -> list[float]:
    """Keeps every session busy for `seconds`, lets the last calls finish, and returns the latencies of all."""
    rng, clock = random.Random(), time.perf_counter
    running: dict[int, Running] = {}
    latencies: list[float] = []
    end = clock() + seconds

    def begin(session: Session) -> None:
        call = request(session, data, rng)
        running[session.socket.fileno()] = Running(session, call, clock())
        session.socket.sendall(next(call))

    with select.epoll() as poll:
        for session in sessions:
            # With a timeout, Python would poll before each send and receive.
            session.socket.settimeout(None)
            poll.register(session.socket, select.EPOLLIN)
            begin(session)
        while running:
            events = poll.poll(STALL_SECONDS)
            if not events:
                raise Failed(f"no reply for {STALL_SECONDS} s")
            for descriptor, _ in events:
                one = running[descriptor]
                reply = one.reply + one.session.receive()
                if not one.session.is_complete(reply):
                    one.reply = reply
                    continue
                one.reply = b""
                try:
                    one.session.socket.sendall(one.call.send(reply))
                except StopIteration:
                    now = clock()
                    latencies.append(now - one.started)
                    if now < end:
                        begin(one.session)
                    else:
                        poll.unregister(descriptor)
                        del running[descriptor]
    return latencies
