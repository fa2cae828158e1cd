"""Limits the CPU time of a running process with a cgroup."""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
# A process that has used its quota stands still until the period ends. That must stay far below a node's timeouts.
PERIOD_US = 25_000
# The kernel's minimum is a millisecond in each period.
CORES_MIN = 1000 / PERIOD_US


def own_group() -> tuple[Path, bool]:
    """This process's cgroup for CPU time, and whether it is of version 2."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    for _, controllers, path in lines:
        if "cpu" in controllers.split(","):
            return Path(f"{ROOT}/cpu{path}"), False
    return Path(f"{ROOT}{lines[-1][2]}"), True


def parent_in_v2(own: Path) -> Path:
    """The nearest cgroup whose children can have quotas. Apart from the root, that is never one with processes."""
    for group in (own, *own.parents):
        if group.is_relative_to(ROOT) and "cpu" in (group / "cgroup.subtree_control").read_text().split():
            return group
    raise OSError("no cgroup enables the cpu controller")


@contextlib.contextmanager
def limited(pid: int | None, cores: float) -> Iterator[None]:
    """Moves a child of this process into a new cgroup with this quota, and afterwards back.

    Raises OSError if the machine does not allow that. Without a `pid`, it only tests that.
    """
    own, is_v2 = own_group()
    group = Path(tempfile.mkdtemp(prefix="borough-", dir=parent_in_v2(own) if is_v2 else own))
    try:
        quota = round(cores * PERIOD_US)
        if is_v2:
            (group / "cpu.max").write_text(f"{quota} {PERIOD_US}")
        else:
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota))
        if pid is not None:
            (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        for member in (group / "cgroup.procs").read_text().split():
            with contextlib.suppress(ProcessLookupError):
                (own / "cgroup.procs").write_text(member)
        group.rmdir()


def obstacle() -> str | None:
    """Why there are no quotas here, if there are none."""
    try:
        with limited(None, CORES_MIN):
            return None
    except OSError as error:
        return str(error)
