"""The generated code, the version and the manual agree with their sources."""

import re
import runpy
from pathlib import Path
from typing import Any

import pytest

from borough.testing import Cluster

ROOT = Path(__file__).resolve().parent.parent


def test_the_synchronous_client_is_current() -> None:
    for path, text in runpy.run_path(str(ROOT / "scripts/generate.py"))["generated"]().items():
        assert path.read_text() == text, "run scripts/generate.py"


def test_the_version_is_the_workspaces() -> None:
    own, workspace = (
        re.search(r'^version = "(.*)"', (ROOT / name).read_text(), re.MULTILINE)[1]
        for name in ("pyproject.toml", "../../Cargo.toml")
    )
    assert own == workspace


def test_the_manual_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    assert blocks
    with Cluster(ROOT / "examples/manual.toml", shards=1) as cluster:
        monkeypatch.setenv("BOROUGH_ROUTER", cluster.url)
        for name in ("BOROUGH_TOKEN", "BOROUGH_CA"):
            monkeypatch.delenv(name, raising=False)
        # The machine may be too busy for the default timeout.
        program = "\n".join(blocks).replace("Client()", "Client(timeout=30)")
        names: dict[str, Any] = {"__name__": __name__}
        exec(compile(program, "README.md", "exec"), names)  # noqa: S102
        names["db"].close()
