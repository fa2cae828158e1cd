"""Runs `borough dev` in a new directory, and removes both when the process that started it says so or ends.

It is a process of its own because a killed process cannot clean up. Usage: _keeper.py PARENT_PID BINARY [ARGUMENT...]
"""

import contextlib
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path


def main(parent: int, command: list[str]) -> None:
    signals: list[int] = []
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: signals.append(received))
    directory = tempfile.mkdtemp(prefix="borough-test-")
    try:
        print(directory, flush=True)
        with Path(directory, "dev.log").open("wb") as log:
            cluster = subprocess.Popen([*command, "--data-dir", directory], stdin=subprocess.DEVNULL, stderr=log)
        try:
            # A fork of the parent keeps the pipe open, so its end alone does not tell that the parent is gone.
            while not signals and os.getppid() == parent and cluster.poll() is None:
                if select.select([sys.stdin], [], [], 0.1)[0]:
                    break
            if cluster.poll() is not None:
                print("failed:", Path(directory, "dev.log").read_text(errors="replace"), flush=True)
        finally:
            cluster.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                cluster.wait(60)
            cluster.kill()
    finally:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
