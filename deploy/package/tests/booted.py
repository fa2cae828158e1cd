"""Throwaway machines that run their own systemd, with a user who may use sudo."""

import subprocess
import tempfile
from pathlib import Path

from commands import eventually, run
from machines import Machine

HOME = "/home/ada"
# These would show the real machine's state.
MOUNTS = "dev-hugepages.mount sys-fs-fuse-connections.mount sys-kernel-{config,debug,tracing}.mount"


def own_cgroup() -> Path:
    """Uses the existing mount, because a new one would reset the options of the machine's hierarchy."""
    mounts = run("findmnt", "--list", "--noheadings", "--output=TARGET,FSTYPE").split("\n")
    unified = [line.split()[0] for line in mounts if line.endswith("cgroup2")]
    assert unified, "booting systemd needs cgroup v2, alone or beside v1"
    return Path(unified[0] + Path("/proc/self/cgroup").read_text().split("0::")[1].strip())


class Booted:
    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.cgroup: Path | None = None
        machine.write("/etc/hostname", machine.name)
        machine.write("/etc/sudoers.d/ada", "ada ALL=(ALL) NOPASSWD: ALL\n")
        machine.shell(f"useradd --create-home ada; systemctl mask --quiet nginx timers.target getty.target {MOUNTS}")

    def boot(self) -> None:
        """Returns once it has reached multi-user.target."""
        self.cgroup = Path(tempfile.mkdtemp(prefix="borough-test-", dir=own_cgroup()))
        # Services must be able to read their limits.
        self.cgroup.chmod(0o755)
        script = Path(__file__).with_name("boot")
        self.process = self.machine.start_beside([str(script), str(self.machine.root), str(self.cgroup)])

        def has_booted() -> None:
            self.pid = run("pgrep", "--exact", "--parent", str(self.process.pid), "systemd").strip()
            self.shell("sudo systemctl is-active multi-user.target")

        eventually(has_booted, 60)

    def reboot(self) -> None:
        # systemd takes this signal as `systemctl poweroff`.
        run("kill", "-s", "RTMIN+4", self.pid)
        self.process.wait(120)
        self.cut_power()
        self.boot()

    def cut_power(self) -> None:
        if self.cgroup:
            self.process.kill()
            self.process.wait()
            # A cgroup can be removed only after its last process has ended.
            eventually(lambda: run("find", str(self.cgroup), "-depth", "-type", "d", "-delete"))
            self.cgroup = None

    def destroy(self) -> None:
        try:
            if self.cgroup:
                print(f"== {self.machine.name}\n{self.shell('sudo journalctl --no-pager --lines=40 --unit=borough-*')}")
        except (AssertionError, subprocess.TimeoutExpired) as error:
            print(error)
        finally:
            self.cut_power()

    def shell(self, script: str) -> str:
        enter = ["nsenter", f"--target={self.pid}", "--all", "--root", f"--wdns={HOME}"]
        become = ["setpriv", "--reuid=ada", "--regid=ada", "--init-groups"]
        return run(*enter, *become, "bash", "-euo", "pipefail", "-c", script, env=self.machine.env)

    def admin(self, script: str) -> str:
        """Runs commands with the admin's variables of a `serve` cluster."""
        return self.shell(f"sudo bash -euo pipefail <<'END'\n. /var/lib/borough/admin.env\n{script}\nEND")

    def show(self, unit: str, name: str) -> str:
        return self.shell(f"sudo systemctl show --value --property={name} borough-{unit}").strip()

    def journal(self, unit: str) -> str:
        return self.shell(f"sudo journalctl --boot --no-pager --output=cat --unit=borough-{unit}")

    def send(self, name: str, to: "Booted") -> None:
        """In place of scp."""
        self.shell(f"test -r {name}")
        run("cp", "-a", self.machine.path(f"{HOME}/{name}"), to.machine.path(f"{HOME}/{name}"))
