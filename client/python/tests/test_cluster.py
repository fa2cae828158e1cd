"""The throwaway cluster leaves nothing behind."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import borough
from blocking import until
from borough.testing import Cluster, ClusterError, find_binary


def is_running(pid: int) -> bool:
    state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True, check=False).stdout
    return state.strip()[:1] not in ("", "Z")


def test_a_killed_test_process_leaves_nothing() -> None:
    program = "import borough.testing as t; c = t.Cluster(shards=1).start(); print(c.directory, flush=True); input()"
    options: dict[str, Any] = {
        "stdin": subprocess.PIPE,
        "stdout": subprocess.PIPE,
        "text": True,
        "start_new_session": True,
    }
    with subprocess.Popen([sys.executable, "-c", program], cwd=Path(borough.__path__[0]).parent, **options) as tests:
        directory = Path(tests.stdout.readline().strip())
        description = json.loads((directory / "dev.json").read_text())
        pids = [description["routerPid"], *(node["pid"] for node in description["nodes"])]
        assert all(map(is_running, pids))
        os.killpg(tests.pid, signal.SIGKILL)
    until(lambda: not directory.exists())
    assert not any(map(is_running, pids))


def test_a_failed_start_says_why_and_leaves_nothing(tmp_path: Path) -> None:
    (tmp_path / "schema.toml").write_text("[collections.a]\nmisspelt = 1\n")
    for cluster, cause in [(Cluster(nodes=0), "--nodes"), (Cluster(tmp_path / "schema.toml", shards=1), "misspelt")]:
        with pytest.raises(ClusterError, match=cause):
            cluster.start()
        assert cluster.directory.name.startswith("borough-test-") and not cluster.directory.exists()


def test_a_prefix_isolates_a_test(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "schema.toml").write_text("[collections.notes]\n")
    cluster.apply(tmp_path / "schema.toml", prefix="own-")
    with cluster.client() as db:
        assert db.collection("own-notes").count() == 0


def test_the_order_in_which_the_binary_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    argument, variable, scripts, path = places = [tmp_path / name / "borough" for name in "abcd"]
    for place in places:
        place.parent.mkdir()
        place.touch(0o755)
    monkeypatch.setenv("BOROUGH_BIN", str(variable))
    monkeypatch.setenv("PATH", str(path.parent))
    wheel = tmp_path / "site-packages" / "borough_server-0.3.0.dist-info"
    wheel.mkdir(parents=True)
    (wheel / "RECORD").write_text("../c/borough,,\n")
    monkeypatch.syspath_prepend(wheel.parent)
    assert (find_binary(argument), find_binary()) == (str(argument), str(variable))
    monkeypatch.delenv("BOROUGH_BIN")
    for place in (scripts, path):
        assert find_binary() == str(place)
        place.unlink()
    with pytest.raises(ClusterError, match="BOROUGH_BIN"):
        find_binary()
