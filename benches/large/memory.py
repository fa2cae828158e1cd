"""Limits a node's memory, including the page cache of its files."""

import contextlib
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def limited(limit: int) -> Iterator[list[str]]:
    """Yields the words that run a command in a cgroup with this limit, or none if the machine does not allow that."""
    if Path("/sys/fs/cgroup/cgroup.controllers").exists():
        # In cgroup v2, systemd owns the tree.
        scope = ["systemd-run", "--scope", "--quiet", f"--property=MemoryMax={limit}", "--property=MemorySwapMax=0"]
        yield scope if os.geteuid() == 0 and succeeds([*scope, "true"]) else []
        return
    try:
        lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
        own = next(path for _, controllers, path in lines if controllers == "memory")
        # Below this process's own cgroup, so that its limits still apply.
        group = Path(tempfile.mkdtemp(prefix="borough-", dir=f"/sys/fs/cgroup/memory{own}"))
    except (OSError, StopIteration):
        group = None
    if group is None:
        yield []
        return
    try:
        (group / "memory.limit_in_bytes").write_text(str(limit))
        (group / "memory.swappiness").write_text("0")
        yield ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(group / "cgroup.procs")]
    finally:
        group.rmdir()


def succeeds(command: list[str]) -> bool:
    try:
        return subprocess.run(command, capture_output=True, check=False).returncode == 0
    except OSError:
        return False


def files(directory: Path) -> Iterator[Path]:
    for parent, _, names in os.walk(directory):
        yield from (Path(parent, name) for name in names)


def evict(directory: Path, *, sync: bool = False) -> None:
    """Drops the files from the page cache. Without `sync`, pages that are not written yet stay."""
    for path in files(directory):
        # A running node renames and removes files.
        with contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            if sync:
                os.fdatasync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
