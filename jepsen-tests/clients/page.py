"""Extracts the examples from a page of the guide. docs/internals/testing.md describes how to write them."""

import re
from dataclasses import dataclass
from pathlib import Path

SUFFIXES = {"ts": ".ts", "python": ".py"}

PART = re.compile(
    r"^<!-- setup: (?P<setup>[^\n]*) -->$"
    r"|^(?:<!-- not-run: (?P<reason>[^\n]*) -->\n)?```(?P<language>\w+)\n(?P<text>.*?)^```$"
    r"|^#+ ",
    re.MULTILINE | re.DOTALL,
)
COMMAND = re.compile(r"^\$ (.*<<'EOF'\n(?:.*\n)*?EOF$|(?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
TUTORIAL_REASON = "guide.py runs this page"
INSTALLATION_REASON = "installed.py tests the installation"


@dataclass
class Command:
    line: str
    #: What it must print, where `...` stands for any text. `None` allows anything.
    output: str | None = None

    def accepts(self, printed: str) -> bool:
        if self.output is None:
            return True
        pattern = ".*".join(map(re.escape, self.output.strip().split("...")))
        return re.fullmatch(pattern, printed.strip(), re.DOTALL) is not None


@dataclass
class Example:
    """What a reader of one page does in one language: save the files, and then type the commands."""

    page: str
    language: str
    files: dict[str, str]
    commands: list[Command]

    @property
    def name(self) -> str:
        return f"{self.page}-{self.language}"


def commands(block: str) -> list[Command]:
    return [Command(line, output or None) for line, output in COMMAND.findall(block)]


def blocks(path: Path, language: str) -> list[str]:
    return [part["text"] for part in PART.finditer(path.read_text()) if part["language"] == language]


def installation(path: Path, language: str) -> list[Command]:
    """The tutorial's commands that install the client for this language. The last of them defines `run`."""
    texts = [part["text"] for part in PART.finditer(path.read_text()) if part["reason"] == INSTALLATION_REASON]
    (text,) = (text for text in texts if f'"$1{SUFFIXES[language]}"' in text)
    return commands(text)


def demonstration(path: Path) -> list[Command]:
    (text,) = re.findall(r"^<!-- demonstration -->\n```console\n(.*?)^```$", path.read_text(), re.MULTILINE | re.DOTALL)
    return commands(text)


def guide_page(path: Path, language: str) -> Example:
    parts = list(PART.finditer(path.read_text()))
    setup: list[Command] = []
    for part, following in zip(parts, [*parts[1:], None], strict=True):
        if part["setup"]:
            setup.append(Command(part["setup"]))
        elif part["language"] == "console" and not part["reason"] and following and following["language"] == "ts":
            setup += commands(part["text"])
    program = "\n".join(part["text"] for part in parts if part["language"] == language)
    if not program:
        raise ValueError(f"{path.name} has no `{language}` example")
    output = "\n".join(re.findall(r"(?://|#) prints: (.*)", program))
    files = {"example" + SUFFIXES[language]: program}
    return Example(path.stem, language, files, [*setup, Command("run example", output)])


def tutorial(path: Path, language: str) -> Example:
    example = Example(path.stem, language, {}, installation(path, language)[-1:])
    for part in PART.finditer(path.read_text()):
        if part["language"] == language:
            example.files[part["text"].split()[1]] = part["text"]
        elif part["language"] == "console" and part["reason"] == TUTORIAL_REASON:
            example.commands += commands(part["text"])
    for name in example.files:
        if not any(command.line.startswith(f"run {Path(name).stem}") for command in example.commands):
            raise ValueError(f"{path.name} never runs {name}")
    return example
