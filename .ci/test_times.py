"""Runs `cargo test` or a test binary, then lists the time of each test binary and of the slowest tests.

Usage: test_times.py cargo test ... -- ... --test-threads THREADS

Stable Rust does not report a test's time. But tests start in the order of their names, each as soon as a thread is
free, so their start times follow from the times at which they end.
"""

import re
import select
import subprocess
import sys
import time
from collections.abc import Iterator

LISTED_SECONDS_MIN = 5


def output(process: subprocess.Popen[bytes]) -> Iterator[bytes]:
    """Ends with the process, even if a failed test left a child that holds the pipe open."""
    assert process.stdout
    while True:
        exited = process.poll() is not None
        if select.select([process.stdout], [], [], 1)[0]:
            if not (line := process.stdout.readline()):
                return
            yield line
        elif exited:
            return


def durations(start: float, ends: dict[str, float], threads: int) -> dict[str, float]:
    starts = [start] * threads + sorted(ends.values())
    return {name: ends[name] - began for name, began in zip(sorted(ends), starts, strict=False)}


def print_slowest(title: str, seconds: dict[str, float]) -> None:
    print(f"\n{title} of {LISTED_SECONDS_MIN} seconds or more:")
    for name, took in sorted(seconds.items(), key=lambda item: -item[1]):
        if took >= LISTED_SECONDS_MIN:
            print(f"{took:6.0f} s  {name}")


def main(command: list[str]) -> int:
    threads = int(command[-1])
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, bufsize=0)
    binaries: dict[str, float] = {}
    tests: dict[str, float] = {}
    ends: dict[str, float] = {}
    binary, start = command[0].rpartition("/")[2], time.monotonic()
    for raw in output(process):
        sys.stdout.buffer.write(raw)
        sys.stdout.buffer.flush()
        line, now = re.sub(r"\x1b\[[0-9;]*m", "", raw.decode(errors="replace")), time.monotonic()
        if found := re.match(r" +(?:Running .*/(\w+)-\w+\)|(Doc-tests \w+))$", line):
            binary, start, ends = found[1] or found[2], now, {}
        elif found := re.match(r"test (\S+)(?: - should panic)? \.\.\. ", line):
            ends[found[1]] = now
        elif line.startswith("test result: "):
            binaries[binary] = now - start
            tests |= {f"{binary} {name}": took for name, took in durations(start, ends, threads).items()}
    print_slowest("Test binaries", binaries)
    print_slowest("Tests", tests)
    return process.wait()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
