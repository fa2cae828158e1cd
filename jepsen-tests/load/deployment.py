"""The machines and the backup job of docs/operate/deploy.md, on loopback and under one faked clock. Linux only."""

import calendar
import mmap
import re
import shlex
import shutil
import ssl
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from cluster import STOP_SECONDS, environment
from machines import LOG_LINES_SHOWN, WAIT_SECONDS, Failure, Machine, wait_for

DAY = 86_400
API_PORT = 8080
ADMIN_PORT = 7071
# The backup job's timer ignores the wall clock, so its usual hour would never end.
BACKUP_EVERY = "3s"
# As in jepsen-tests/preload/src/layout.rs.
CONTROL_BYTES = 4096
WALL_OFFSET_WORD = 5
# Two UTCTimes, which certificates use until 2050.
VALIDITY = re.compile(rb"\x30\x1e\x17\x0d(\d{12})Z\x17\x0d(\d{12})Z")


def validity(der: bytes) -> range:
    """The seconds since the Unix epoch in which a certificate is valid."""
    found = VALIDITY.search(der)
    assert found, der
    start, end = (calendar.timegm(time.strptime(text.decode(), "%y%m%d%H%M%S")) for text in found.groups())
    return range(start, end)


def expiry(file: Path) -> int:
    return validity(ssl.PEM_cert_to_DER_cert(file.read_text())).stop


def variables_in(file: Path) -> dict[str, str]:
    return dict(word.split("=", 1) for word in shlex.split(file.read_text(), comments=True) if "=" in word)


class Clock:
    """The wall clock of every process that is started with `variables`."""

    def __init__(self, library: Path, directory: Path):
        (directory / "grave").mkdir(parents=True)
        with (directory / "control").open("w+b") as control:
            control.truncate(CONTROL_BYTES)
            self.words = memoryview(mmap.mmap(control.fileno(), CONTROL_BYTES)).cast("q")
        self.variables = {
            "LD_PRELOAD": str(library),
            "JEPSEN_PRELOAD_DIR": str(directory),
            "JEPSEN_PRELOAD_ROOT": str(directory / "no-disk-faults"),
        }
        self.started = self.now()

    def now(self) -> int:
        return (time.time_ns() + self.words[WALL_OFFSET_WORD]) // 10**9

    def day(self) -> int:
        return (self.now() - self.started) // DAY

    def jump_to(self, moment: int) -> None:
        assert moment > self.now(), (moment, self.now())
        self.words[WALL_OFFSET_WORD] = moment * 10**9 - time.time_ns()


class Log:
    """What all runs of a program have printed."""

    def __init__(self, path: Path):
        self.path, self.marked_bytes = path, 0
        path.touch()

    def mark(self) -> None:
        self.marked_bytes = self.path.stat().st_size

    def has_new(self, pattern: str) -> bool:
        """Whether a line since the last mark matches."""
        with self.path.open("rb") as file:
            file.seek(self.marked_bytes)
            return re.search(pattern.encode(), file.read(), re.MULTILINE) is not None

    def lines(self) -> list[str]:
        return self.path.read_text(errors="replace").splitlines()


class Deployment:
    """Follows the guide's section on systemd, and starts the programs as their units do."""

    def __init__(self, borough: Path, library: Path, directory: Path, hosts: Sequence[str]):
        self.borough, self.directory, self.hosts = borough, directory, list(hosts)
        self.clock = Clock(library, directory / "clock")
        self.founder, self.last_started = directory / hosts[0], hosts[0]
        # Where `admin.env` and the CA's key are.
        self.keys = self.founder
        self.job_settings, self.job_state = directory / "job-settings", directory / "job-state"
        self.logs: dict[str, Log] = {}
        # By host or name. Only those in `ending` may exit by themselves.
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.ending: set[str] = set()
        # What other threads have found.
        self.failures: list[str] = []

    def run(self, *arguments: object, variables: Mapping[str, str] | None = None) -> str:
        command = [str(word) for word in (self.borough, *arguments)]
        env = environment(**self.clock.variables, **(variables or {}))
        done = subprocess.run(
            command, cwd=self.directory, env=env, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
        )
        if done.returncode != 0:
            raise Failure(f"`{shlex.join(command)}` exited with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.stdout

    def admin_variables(self) -> dict[str, str]:
        # After a jump of the clock, the other routers would give a new token the old date for a few seconds.
        return variables_in(self.keys / "admin.env") | {"BOROUGH_ROUTER": f"https://{self.last_started}:{API_PORT}"}

    def admin(self, *arguments: object) -> str:
        return self.run(*arguments, variables=self.admin_variables())

    def check(self) -> None:
        for name, process in self.processes.items():
            if name not in self.ending and process.poll() is not None:
                raise Failure(f"{name} exited with {process.returncode}")
        if self.failures:
            raise Failure(self.failures[0])

    def wait_for(self, what: str, holds: Callable[[], object]) -> None:
        def checked() -> object:
            self.check()
            return holds()

        wait_for(what, checked)

    def create(self) -> None:
        first, *others = self.hosts
        self.run("serve", *self.options(first), "--address", first, "--prepare")
        for host in others:
            self.invite(host)
        self.run("backup", "keygen", "--out", "encryption.key")
        shutil.copytree(self.founder / "backup", self.job_settings)
        shutil.copy(self.directory / "encryption.key.pub", self.job_settings)
        self.job_state.mkdir()
        self.start(first)
        self.start_job()
        for host in others:
            self.join(host)

    def invite(self, host: str) -> None:
        self.run("invite", host, "--data-dir", self.founder, "--out", f"{host}.invite")

    def join(self, host: str) -> None:
        self.run("serve", *self.options(host), "--join", f"{host}.invite", "--prepare")
        self.start(host)
        (self.directory / f"{host}.invite").unlink()

    def replace(self, old_host: str, new_host: str) -> None:
        self.ending = {old_host, "removal"}
        arguments = ["cluster", "remove", old_host, "--when-replaced", "--wait"]
        self.spawn("removal", arguments, self.directory, variables_in(self.keys / "admin.env"))
        self.wait_for("the removal to wait", lambda: self.logs["removal"].has_new("waiting for a new node"))
        self.join(new_host)
        for name in self.ending:
            self.wait_for_exit(name)

    def move_keys_off(self) -> None:
        self.keys = self.directory / "production"
        certs = self.keys / "certs"
        shutil.copytree(self.founder / "certs", certs, ignore=shutil.ignore_patterns("node.crt", "node.key"))
        paths = shlex.join(["export", f"BOROUGH_CERT_DIR={certs}", f"BOROUGH_CA={certs / 'ca.crt'}"])
        (self.keys / "admin.env").write_text(f"{(self.founder / 'admin.env').read_text()}{paths}\n")
        for name in "admin.env", "certs/ca.key", "certs/admin.key":
            (self.founder / name).unlink()

    def options(self, host: str) -> list[object]:
        # For quicker restarts: the application leaves a machine before it stops, and a start reads a whole segment.
        settings = [f"admin-listen={host}:{ADMIN_PORT}", "router.drain-delay=0s", "log.segment-bytes=1MiB"]
        return ["--data-dir", self.directory / host, *(f"--set={text}" for text in settings)]

    def spawn(self, name: str, arguments: Sequence[object], folder: Path, variables: Mapping[str, str]) -> None:
        assert name not in self.processes, name
        log = self.logs.setdefault(name, Log(self.directory / f"{name}.log"))
        log.mark()
        command, env = [str(word) for word in (self.borough, *arguments)], environment(**variables)
        with log.path.open("ab") as output:
            self.processes[name] = subprocess.Popen(
                command, cwd=folder, env=env | self.clock.variables, stdout=output, stderr=output
            )

    def start(self, *hosts: str) -> None:
        for host in hosts:
            self.spawn(host, ["serve", *self.options(host), "--existing", "--log-format=json"], self.directory, {})
            self.last_started = host
        self.wait_for(f"{hosts} to be ready", lambda: all(self.logs[host].has_new("^ready: ") for host in hosts))

    def start_job(self) -> None:
        variables = variables_in(self.job_settings / "cluster.conf") | {
            "BOROUGH_CERT_DIR": str(self.job_settings),
            "BOROUGH_KEY_FILE": "encryption.key.pub",
            "STATE_DIRECTORY": str(self.job_state),
        }
        arguments = ["backup", "run", "--every", BACKUP_EVERY, "--to", self.directory / "backups", "--keep", "30d"]
        self.spawn("job", arguments, self.job_settings, variables)

    def stop(self, name: str) -> None:
        self.processes[name].terminate()
        self.wait_for_exit(name)

    def wait_for_exit(self, name: str) -> None:
        code = self.processes[name].wait(STOP_SECONDS)
        del self.processes[name]
        if code != 0:
            raise Failure(f"{name} stopped with {code}")

    def kill_all(self) -> None:
        for process in self.processes.values():
            process.kill()
        while self.processes:
            self.processes.popitem()[1].wait()

    def metrics(self, host: str) -> dict[str, float]:
        return Machine(host, API_PORT, ADMIN_PORT, self.processes[host]).metrics()

    def job_certificate(self) -> Path:
        renewal = self.job_state / "backup.crt"
        return renewal if renewal.exists() else self.job_settings / "backup.crt"

    def log_ends(self) -> str:
        ends = [[f"-- {log.path.name}", *log.lines()[-LOG_LINES_SHOWN:]] for log in self.logs.values()]
        return "\n".join(line for end in ends for line in end)

    def copy_logs(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for log in self.logs.values():
            shutil.copy(log.path, folder)
