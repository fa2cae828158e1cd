"""Both transports read what proxies may send, reuse only healthy connections, and fail with the same causes."""

import functools
import gzip
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import httpcore
import httpx
import pytest

import borough
from blocking import Connect, Docs, until
from proxy import Exchange

HEAD = b'HTTP/1.1 200 OK\r\nBorough-Node: 1\r\nETag: "1" \r\n'
BODY = b'{"n":1}'
OK = HEAD + b"Content-Length: 7\r\n\r\n" + BODY
ZIPPED = gzip.compress(BODY)


class Server:
    """Answers every request with `reply`, and keeps the connection open unless `hangs_up`."""

    def __init__(self) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.reply, self.hangs_up = OK, False
        self.connections: list[socket.socket] = []
        self.seen: list[Exchange] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self.connections.append(connection := self.listener.accept()[0])
                threading.Thread(target=self._serve, args=[connection], daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with suppress(OSError, ValueError), connection, connection.makefile("rwb") as stream:
            while True:
                self.seen.append(Exchange("", stream, stream))
                reply, hangs_up = self.reply, self.hangs_up
                connection.sendall(reply)
                if hangs_up:
                    return

    def stop(self) -> None:
        for one in [self.listener, *self.connections]:
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        until(lambda: all(connection.fileno() < 0 for connection in self.connections))


@pytest.fixture
def server() -> Iterator[Server]:
    server = Server()
    yield server
    server.stop()


@pytest.fixture(params=["socket", "httpx"])
def open_docs(request: pytest.FixtureRequest, connect: Connect) -> Callable[..., Docs]:
    return lambda url, **options: connect(url, transport=request.param, **options).collection("docs")


def first_failure(call: Callable[[], object], monkeypatch: pytest.MonkeyPatch) -> borough.BoroughError:
    monkeypatch.setattr("borough._call.in_time", lambda pause, deadline: False)
    with pytest.raises(borough.BoroughError) as error:
        call()
    return error.value


def test_every_framing_is_read_on_one_connection(open_docs: Callable[..., Docs], server: Server) -> None:
    docs = open_docs(server.url + "/a b/", headers={"Host": "borough.test"})
    for server.reply in [
        OK,
        b'HTTP/1.1 103 Early Hints\r\netag: "0"\r\n\r\n' + OK,
        HEAD + b"transfer-encoding: chunked\r\n\r\n3\r\n%s\r\n4\r\n%s\r\n0\r\nx: y\r\n\r\n" % (BODY[:3], BODY[3:]),
        HEAD + b"content-encoding: gzip\r\ncontent-length: %d\r\n\r\n%s" % (len(ZIPPED), ZIPPED),
        HEAD + b"content-length: 1000000\r\n\r\n" + BODY.rjust(1000000),
    ]:
        assert docs.get("é") == borough.Document("é", None, {"n": 1}, '"1"')
    server.reply, server.hangs_up = HEAD + b"\r\n" + BODY, True
    assert docs.put("é", {"text": "x" * 1000000}).data == {"n": 1}
    last = server.seen[-1]
    assert (last.target, last.headers["host"], len(last.body)) == ("/a%20b/v1/docs/%C3%A9", "borough.test", 1000011)
    assert (len(server.seen), len(server.connections)) == (6, 1)


def test_a_connection_that_closed_while_idle_leaves_no_doubt(
    open_docs: Callable[..., Docs], server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    docs = open_docs(server.url)
    docs.get("a")
    server.stop()
    error = first_failure(lambda: docs.put("a", {}), monkeypatch)
    assert (type(error), error.outcome) == (borough.ConnectionFailed, "not-applied")
    assert isinstance(error.__cause__, httpx.ConnectError)


@pytest.mark.parametrize("reply", [b"", OK[:-1], b"junk\r\n\r\n", HEAD + b"x: " + b"y" * 300_000], ids=len)
def test_a_reused_connection_that_breaks_gives_an_unknown_outcome(
    open_docs: Callable[..., Docs], server: Server, monkeypatch: pytest.MonkeyPatch, reply: bytes
) -> None:
    docs = open_docs(server.url)
    docs.get("a")
    server.reply, server.hangs_up = reply, True
    error = first_failure(lambda: docs.put("a", {}), monkeypatch)
    assert (type(error), len(server.seen)) == (borough.OutcomeUnknown, 2)
    assert isinstance(error.__cause__.__cause__, httpx.RemoteProtocolError)


def test_surplus_bytes_are_no_response_to_the_next_request(connect: Connect, server: Server) -> None:
    docs = connect(server.url).collection("docs")
    server.reply = OK + OK.replace(BODY, b'{"n":2}')
    assert [docs.get("a").data["n"] for _ in range(2)] == [1, 1]


@pytest.mark.parametrize(
    "owners", [(httpx.HTTPTransport, httpx.AsyncHTTPTransport), (httpcore.ConnectionPool, httpcore.AsyncConnectionPool)]
)
def test_a_tool_that_patches_httpx_sees_the_requests_of_that_transport(
    connect: Connect, server: Server, owners: tuple[type, type]
) -> None:
    seen = []

    def traced(original: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(original)
        def method(self: object, request: object) -> object:
            seen.append(request)
            return original(self, request)

        return method

    docs, direct = (connect(server.url, **options).collection("docs") for options in ({"transport": "httpx"}, {}))
    docs.get("a")
    with pytest.MonkeyPatch.context() as patch:
        for owner, name in zip(owners, ("handle_request", "handle_async_request"), strict=True):
            patch.setattr(owner, name, traced(getattr(owner, name)))
        docs.get("a")
        direct.get("a")
    assert (len(seen), len(server.seen)) == (1, 3)


def test_what_http_cannot_carry_is_refused(connect: Connect, server: Server) -> None:
    options: list[dict[str, Any]] = [{"headers": {"a: b\r\nc": "d"}}, {"transport": "other"}, {"cache_bytes": -1}]
    for wrong in options:
        with pytest.raises(borough.InvalidRequest):
            connect(server.url, **wrong)
    with pytest.raises(borough.InvalidRequest):
        connect(server.url).collection("docs").count({"a": "b" * 70_000})
    assert not server.seen
