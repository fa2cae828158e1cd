"""Follows the deployment guide as its reader would: each command on the machine that its comment names."""

import re
import shlex
import shutil
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass

from commands import REPOSITORY, eventually
from machines import Machine

COMPUTER = "your computer"


@dataclass
class Step:
    host: str
    command: str
    output: str


def steps(heading: str, block: int = 0, **numbers: int) -> list[Step]:
    """The commands of one code block. With `n3=1`, they are for 10.0.0.1 wherever the guide has 10.0.0.3."""
    section = (REPOSITORY / "docs/operate/deploy.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    text = re.findall(r"(?s)```console\n(.*?)```", section)[block]
    text = re.sub(r"(10\.0\.0\.|node-)(\d+)", lambda found: f"{found[1]}{numbers.get(f'n{found[2]}', found[2])}", text)
    found: list[Step] = []
    for example in re.split(r"(?m)^\$ ", text)[1:]:
        line, _, output = example.partition("\n")
        command, _, comment = line.partition("# on ")
        found.append(Step(comment.partition(",")[0] or found[-1].host, command.strip(), output))
    return found


def matches(shown: str, printed: str) -> bool:
    """As in the manual's other examples, `...` stands for any text, and an example may leave out all output."""
    pattern = ".*".join(re.escape(part) for part in shown.strip().split("..."))
    return not shown or re.fullmatch(pattern, printed.strip(), re.DOTALL) is not None


class Terminal:
    """A command that keeps running. Its standard error goes to the machine's log."""

    def __init__(self, machine: Machine, command: str) -> None:
        name = f"/run/output-{len(machine.processes)}"
        machine.write(name, "")
        self.machine, self.output = machine, machine.path(name)
        self.process = machine.start(["bash", "-c", f"exec {command} >{name}"])

    def expect(self, text: str, logged: bool = False) -> str:
        def check() -> str:
            ended = self.process.poll() is not None
            printed = (self.machine.log if logged else self.output).read_text()
            if ended and text not in printed:
                raise subprocess.CalledProcessError(self.process.returncode, self.process.args)
            assert text in printed, printed
            return printed

        return eventually(check)

    def signal(self, name: str) -> int:
        """Returns the exit code."""
        pid = self.machine.pid(self.machine.processes.index(self.process))
        subprocess.run(["kill", "-s", name, str(pid)], check=True)
        return self.process.wait(180)


class Reader:
    def __init__(self, machines: Mapping[str, Machine]) -> None:
        self.machines = machines
        self.servers: dict[str, Terminal] = {}
        self.waiting: list[Terminal] = []

    def follow(self, example: list[Step]) -> str:
        """Returns the output of the last command."""
        for step in example:
            print(f"{step.host}$ {step.command}", flush=True)
            printed = self._run(self.machines[step.host], step.command)
            assert matches(step.output, printed), f"{step} printed:\n{printed}"
        while self.waiting:
            assert self.waiting.pop().process.wait(900) == 0
        return printed

    def serve(self, host: str, command: str = "borough serve") -> str:
        self.servers[host] = Terminal(self.machines[host], command)
        return self.servers[host].expect("ready: ")

    def _run(self, machine: Machine, command: str) -> str:
        if command.startswith("borough serve") and "--install" not in command:
            return self.serve(machine.address, command)
        if "--when-replaced" in command:
            machine.log.write_text("")
            self.waiting.append(Terminal(machine, command))
            return self.waiting[-1].expect("waiting for a new node", logged=True)
        if command.startswith(". "):
            machine.env.update(re.findall(r"(?m)^(BOROUGH_\w+)=(.*)", machine.shell(f"{command}; env")))
            return ""
        # The machines have no SSH, so files go straight from one file system to the other.
        if copy := re.fullmatch(r"scp (\S+) (\S+):", command):
            shutil.move(machine.path(f"/tmp/{copy[1]}"), self.machines[copy[2]].path(f"/tmp/{copy[1]}"))
            return ""
        if remote := re.fullmatch(r"ssh (\S+) ([^|]+)(?:\|(.+))?", command):
            server = self.machines[remote[1]]
            server.shell(f"{' '.join(shlex.split(remote[2]))} >/run/piped")
            machine.copy(server.path("/run/piped"), "/run/piped")
            return machine.shell(f"{remote[3] or 'cat'} </run/piped")
        return machine.shell(command)
