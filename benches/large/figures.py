"""Prints each figure beside that of an earlier run, with their ratio and its aim."""

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Aim:
    text: str
    is_met: Callable[[float], bool]
    of_ratio: bool = False


def number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.2f}"


@dataclass
class Figures:
    earlier: dict[str, float] = field(default_factory=dict)
    values: dict[str, float] = field(default_factory=dict)
    aims: dict[str, Aim] = field(default_factory=dict)

    def add(self, name: str, value: float, aim: Aim | None = None) -> None:
        self.values[name] = value
        if aim:
            self.aims[name] = aim
        print(self.line(name), flush=True)

    def line(self, name: str) -> str:
        value, earlier = self.values[name], self.earlier.get(name)
        ratio = value / earlier if earlier else None
        verdict = ""
        if (aim := self.aims.get(name)) and (judged := ratio if aim.of_ratio else value) is not None:
            verdict = f"{'met' if aim.is_met(judged) else 'MISSED'}: {aim.text}"
        columns = (number(earlier), number(value), number(ratio)) if self.earlier else (number(value),)
        return row(name, *columns, verdict=verdict)


def row(name: str, *columns: str, verdict: str = "") -> str:
    return f"{name:52}{''.join(f'{column:>11}' for column in columns)}  {verdict}".rstrip()
