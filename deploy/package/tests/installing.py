"""Builds the packages, and installs them with the manual's commands."""

import re
import tempfile
from functools import cache
from pathlib import Path

from commands import BINARY, REPOSITORY, run
from machines import Machine


@cache
def packages() -> tempfile.TemporaryDirectory[str]:
    folder = tempfile.TemporaryDirectory()
    run(REPOSITORY / "deploy/package/build", BINARY, folder.name, "archive", "deb")
    return folder


def examples(page: str, heading: str) -> list[str]:
    """The code blocks between a heading of the manual and the next heading of any level, without prompts."""
    sections = re.split(r"(?m)^##+ ", (REPOSITORY / "docs" / "operate" / page).read_text())
    (section,) = (section for section in sections if section.startswith(f"{heading}\n"))
    return [re.sub(r"(?m)^\$ ", "", block) for block in re.findall(r"(?s)```\w+\n(.*?)```", section)]


def blocks(page: str, heading: str) -> list[str]:
    """`examples` for root."""
    return [block.replace("sudo ", "") for block in examples(page, heading)]


def download(machine: Machine, heading: str) -> None:
    for file in Path(packages().name).glob("*.tar.gz*" if heading == "Archive" else "*.deb"):
        machine.copy(file, f"/tmp/{file.name}")


def install(machine: Machine, heading: str) -> None:
    download(machine, heading)
    # The machines reach no mirror.
    machine.write("/etc/apt/apt.conf.d/offline", 'APT::Install-Recommends "false";\n')
    machine.shell(blocks("installation.md", heading)[0])
