"""Server processes: started in sessions of their own, counted with all their children, ended by pid."""

import contextlib
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self, TypeVar

import memory

TICK = os.sysconf("SC_CLK_TCK")
STOP_SECONDS = 20
POLL_SECONDS = 0.05
# An idle cluster takes a few percent of a core, and a compaction half a core or more.
IDLE_CORES, IDLE_SECONDS = 0.25, 2

T = TypeVar("T")

# A server did not do what it should; the text says which and why. It is what the launchers raise.
Failed = RuntimeError


class Interrupts:
    """Turns Ctrl-C, SIGTERM and SIGHUP into one KeyboardInterrupt, because a second would cut the cleanup short.

    A `with` block delays it, so that no process starts without being recorded.
    """

    SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

    def __init__(self) -> None:
        self.held, self.came = False, False

    def install(self) -> None:
        for one in self.SIGNALS:
            signal.signal(one, self.handle)

    def handle(self, _number: int, _frame: object) -> None:
        if not self.came:
            self.came = True
            self.end()

    def end(self) -> None:
        if self.came and not self.held:
            raise KeyboardInterrupt

    def __enter__(self) -> None:
        self.held = True

    def __exit__(self, *_: object) -> None:
        self.held = False
        self.end()


INTERRUPTS = Interrupts()


def output(*command: object, env: Mapping[str, str] | None = None) -> str:
    words = list(map(str, command))
    done = subprocess.run(words, check=False, capture_output=True, text=True, env=env)
    if done.returncode != 0:
        raise Failed(f"{' '.join(words[:3])}: {(done.stderr or done.stdout).strip()[-1000:]}")
    return done.stdout.strip()


def runs(path: str | Path) -> bool:
    """Whether it is a program."""
    return os.path.isfile(path) and os.access(path, os.X_OK)


def listens(port: int) -> bool:
    with socket.create_connection(("127.0.0.1", port), timeout=1):
        return True


def stat(pid: int) -> tuple[int, int, float] | None:
    """Parent, start, and processor time in seconds: own and that of children waited for. None when it is gone."""
    try:
        with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as file:
            text = file.read()
        # The clock that `clock_getcpuclockid` names. The ticks in /proc are too coarse for short work.
        own = time.clock_gettime(~pid << 3 | 2)
    except OSError:
        return None
    # The name in parentheses may hold anything. After it come ppid (2nd), the children's times (14th and 15th) and
    # start (20th).
    fields = text.rsplit(")", 1)[1].split()
    return int(fields[1]), int(fields[19]), own + (int(fields[13]) + int(fields[14])) / TICK


def cpu_seconds(pid: int) -> float:
    found = stat(pid)
    return found[2] if found else 0


def tree(roots: Iterable[int]) -> dict[tuple[int, int], float]:
    """The processes `roots` and all below them: (pid, start) to seconds. Both together name no other process."""
    seen = {}
    for name in os.listdir("/proc"):
        if name.isdigit():
            found = stat(int(name))
            if found:
                seen[int(name)] = found
    members = {pid for pid in roots if pid in seen}
    grown = True
    while grown:
        below = {pid for pid, (parent, _, _) in seen.items() if parent in members}
        grown = not below <= members
        members |= below
    return {(pid, seen[pid][1]): seen[pid][2] for pid in members}


def terminate(process: subprocess.Popen[Any]) -> None:
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(STOP_SECONDS)


class Servers:
    """The servers of one peer. Use it as a context: whatever happens, they are ended."""

    def __init__(self, directory: str, memory_limit: int | None = None) -> None:
        """`memory_limit` is in bytes, for each server with its children and the page cache of their files."""
        self.directory, self.memory_limit = directory, memory_limit
        self.limits = contextlib.ExitStack()
        # Each process with its log.
        self.started: dict[subprocess.Popen[Any], Path] = {}
        self.known: set[tuple[int, int]] = set()
        self.running = contextlib.ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def spawn(self, command: Sequence[str | Path], **more: Any) -> subprocess.Popen[Any]:
        """Like `subprocess.Popen`, with a file as `stderr`. `stop` kills the process if it still runs."""
        with INTERRUPTS:
            if self.memory_limit:
                limiter = self.limits.enter_context(memory.limited(self.memory_limit))
                if not limiter:
                    raise Failed("limiting a server's memory needs root, and with cgroup v2 also systemd")
                # Only root can enter the cgroup, so the user changes after that.
                if user := more.pop("user", None):
                    limiter += ["setpriv", f"--reuid={user}", f"--regid={more.pop('group')}", "--clear-groups"]
                command = [*limiter, *command]
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True, **more)
            self.started[process] = Path(more["stderr"].name)
        return process

    def enter(self, server: contextlib.AbstractContextManager[T]) -> T:
        """Runs a launcher's context, which was given `spawn`, until `stop`."""
        return self.running.enter_context(server)

    def start(self, name: str, command: Sequence[str], **more: Any) -> None:
        """Starts a server; what it says goes to NAME.log in the directory."""
        with open(os.path.join(self.directory, f"{name}.log"), "ab") as log:
            process = self.spawn(command, stdout=log, stderr=log, **more)
        self.running.callback(terminate, process)

    def wait(self, what: str, ready: Callable[[], object], seconds: float = 60) -> None:
        """Waits until `ready()` returns something true."""
        end = time.monotonic() + seconds
        why = None
        while time.monotonic() < end:
            for process, log in self.started.items():
                if process.poll() is not None:
                    raise Failed(f"the server of {log} has ended: {log.read_text(errors='replace')[-2000:]}")
            try:
                if ready():
                    return
            except (OSError, ValueError, KeyError, Failed) as error:
                why = error
            time.sleep(POLL_SECONDS)
        logs = "\n".join(f"{log}: {log.read_text(errors='replace')[-1000:]}" for log in self.started.values())
        raise Failed(f"{what}: not within {seconds} s ({why})\n{logs}")

    def cpu_seconds(self) -> float:
        """User and system time of all of them so far, children included."""
        roots = [process.pid for process in self.started]
        members = tree(roots)
        # A process that ends during a scan hands its time to its parent, and may be counted twice or not at all.
        while (again := tree(roots)).keys() != members.keys():
            members = again
        members = again
        self.known |= set(members)
        return sum(members.values())

    def rest(self, seconds_max: float) -> float:
        """Waits until the servers are idle, or for about `seconds_max`. Returns how long they were busy."""
        start, busy = time.monotonic(), 0.0
        while busy < seconds_max:
            before = self.cpu_seconds()
            time.sleep(IDLE_SECONDS)
            if self.cpu_seconds() - before < IDLE_CORES * IDLE_SECONDS:
                break
            busy = time.monotonic() - start
        return busy

    def stop(self) -> None:
        """Asks each, the last started first, then kills what is left of them and of their children."""
        self.known |= set(tree([process.pid for process in self.started]))
        self.running.close()
        for process in self.started:
            if process.poll() is None:
                process.kill()
            process.wait()
        # Children that outlived who started them.
        for pid, start in self.known:
            found = stat(pid)
            if found and found[1] == start:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        self.started, self.known = {}, set()
        self.limits.close()
