"""Runs commands and waits for conditions."""

import os
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

REPOSITORY = Path(__file__).resolve().parents[3]
BINARY = Path(os.environ.get("BINARY", ""))
Object = dict[str, Any]
T = TypeVar("T")


def run(*command: str | Path, env: Mapping[str, str] | None = None, stdin: str = "") -> str:
    """Returns the output of a command that must succeed."""
    done = subprocess.run(command, env=env, input=stdin, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def eventually(check: Callable[[], T], seconds: int = 180) -> T:
    """Repeats the check until it raises no AssertionError."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            return check()
        except AssertionError:
            time.sleep(1)
    return check()
