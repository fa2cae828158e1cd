"""A throwaway cluster for tests, with any test framework."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any

from . import AsyncClient, Client

__all__ = ["Cluster", "ClusterError", "find_binary"]

_Path = str | os.PathLike[str]


class ClusterError(RuntimeError):
    """The cluster did not start, or a command failed."""


def find_binary(binary: _Path | None = None) -> str:
    """Returns `binary`, `BOROUGH_BIN`, the `borough` of the `borough-server` wheel, or the one on `PATH`."""
    if named := binary or os.environ.get("BOROUGH_BIN"):
        found = shutil.which(os.fspath(named))
    else:
        found = _wheel_binary() or shutil.which("borough")
    if found is None:
        name = os.fspath(named or "borough")
        raise ClusterError(f"cannot find the program {name}; install borough-server or set BOROUGH_BIN")
    return os.path.abspath(found)


def _wheel_binary() -> str | None:
    """The installer's list of files says where it is, also with `--user` or an environment that is not activated."""
    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files("borough-server") or []:
            if file.name == "borough" and (found := shutil.which(str(file.locate()))):
                return found
    return None


class Cluster:
    """A real cluster on free loopback ports. Use it in a `with` block, or call `start` and `stop`.

    Its processes and its directory are removed even if the test process is killed.
    """

    url: str
    directory: Path
    """It has the logs, and `dev.json` with the id of each process."""
    token: str | None = None
    ca: Path | None = None

    def __init__(
        self,
        schema: _Path | None = None,
        *,
        binary: _Path | None = None,
        nodes: int = 1,
        shards: int = 2,
        secure: bool = False,
    ) -> None:
        """`schema` is a file for `borough apply`. `secure` turns on TLS and tokens, and sets `ca` and `token`."""
        self._binary, self._schema, self._secure = find_binary(binary), schema, secure
        self._options = ["--port=0", f"--nodes={nodes}", f"--shards={shards}", *(["--secure"] if secure else [])]
        self._keeper: subprocess.Popen[bytes] | None = None
        # Settings for the developer's own cluster must not reach this one.
        self._environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith("BOROUGH_") or name == "BOROUGH_ENGINE"
        }

    def start(self) -> Cluster:
        """Returns once the cluster serves and has the schema."""
        if self._keeper:
            raise ClusterError("the cluster is running already")
        script = Path(__file__).with_name("_keeper.py")
        self._keeper = keeper = subprocess.Popen(
            [sys.executable, "-I", "-S", script, str(os.getpid()), self._binary, "dev", *self._options],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=self._environment,
            # A signal to the tests' process group must not end it before it has cleaned up.
            start_new_session=True,
        )
        try:
            assert keeper.stdout
            self.directory = Path(os.fsdecode(keeper.stdout.readline().rstrip(b"\n")))
            if not (line := keeper.stdout.readline()).startswith(b"ready: "):
                output, _ = keeper.communicate()
                raise ClusterError(f"{self._binary} dev did not start: {(line + output).decode(errors='replace')}")
            self.url = line.removeprefix(b"ready: ").decode().strip()
            if self._secure:
                self.token = (self.directory / "admin.token").read_text().strip()
                self.ca = self.directory / "certs" / "ca.crt"
            if self._schema is not None:
                self.apply(self._schema)
        except BaseException:
            self.stop()
            raise
        return self

    def stop(self) -> None:
        """Ends the processes and deletes the data."""
        keeper, self._keeper = self._keeper, None
        if keeper:
            with keeper, suppress(ProcessLookupError):
                keeper.terminate()
                keeper.wait()

    def apply(self, schema: _Path, *, prefix: str | None = None) -> None:
        """Applies a schema file. Tests can share a cluster if each has its own `prefix` for the names."""
        self.run("apply", os.path.abspath(schema), *([f"--prefix={prefix}"] if prefix else []))

    def run(self, *arguments: str, timeout: float = 120) -> str:
        """Runs a `borough` command against this cluster, and returns its output."""
        settings = {"BOROUGH_ROUTER": self.url, "BOROUGH_TOKEN": self.token, "BOROUGH_CA": self.ca}
        environment = self._environment | {name: str(value) for name, value in settings.items() if value}
        command = [self._binary, *arguments]
        done = subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout, check=False
        )
        if done.returncode:
            raise ClusterError(f"borough {' '.join(arguments)} failed: {done.stderr.decode(errors='replace')}")
        return done.stdout.decode()

    def client(self, **options: Any) -> Client:
        """A client with all rights. It takes the options of `Client`."""
        return Client(self.url, **self._client_options(options))

    def async_client(self, **options: Any) -> AsyncClient:
        """The same for asyncio."""
        return AsyncClient(self.url, **self._client_options(options))

    def _client_options(self, options: dict[str, Any]) -> dict[str, Any]:
        # Test machines are often busy.
        return {"token": self.token, "ca": self.ca, "timeout": 30, **options}

    def __enter__(self) -> Cluster:
        return self.start()

    def __exit__(self, *exception: object) -> None:
        self.stop()
