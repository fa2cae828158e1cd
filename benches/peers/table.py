"""Sums up samples, and shows them as Markdown tables: medians, ranges, and ratios to the first peer."""

import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

# A sample or the summary of several, with its load and peer.
Row = dict[str, Any]
# All that a run has found, as `--json` writes it.
Told = dict[str, Any]


class Column(NamedTuple):
    figure: str
    title: str
    digits: int
    ratio: bool = False


COLUMNS = (
    Column("perSecond", "requests/s", 0, ratio=True),
    Column("p50Ms", "p50, ms", 2),
    Column("p99Ms", "p99, ms", 1),
    Column("maxMs", "longest, ms", 0),
    Column("cpuUs", "server CPU, µs a request", 0, ratio=True),
    Column("generatorCpuUs", "generator CPU, µs a request", 0),
)


def summary(
    samples: Sequence[Row], peers: Sequence[str], loads: Sequence[str], columns: Sequence[Column] = COLUMNS
) -> list[Row]:
    """A row for each load and peer. Ratios refer to the first peer that has the load."""
    rows = []
    for load in loads:
        base: list[Row] = []
        for peer in peers:
            own = [one for one in samples if one["peer"] == peer and one["load"] == load]
            if not own:
                continue
            row: Row = {"load": load, "peer": peer, "rounds": len(own), "ratio": {}}
            base = base or own
            for figure in (column.figure for column in columns if column.figure in own[0]):
                values = [one[figure] for one in own]
                row[figure] = {"median": statistics.median(values), "min": min(values), "max": max(values)}
                row["ratio"][figure] = ratio_of(values, [one[figure] for one in base])
            rows.append(row)
    return rows


def ratio_of(values: Sequence[float], base: Sequence[float]) -> dict[str, float] | None:
    """The ratio of the medians, with the range of the rounds' own ratios if both have all rounds."""
    if not all(base):
        return None
    ratio = {"median": statistics.median(values) / statistics.median(base)}
    if len(values) == len(base):
        rounds = [value / other for value, other in zip(values, base, strict=True)]
        ratio |= {"min": min(rounds), "max": max(rounds)}
    return ratio


def shown(figure: Mapping[str, float], digits: int) -> str:
    """Median (least–most)."""
    text = [f"{figure[name]:,.{digits}f}" for name in ("median", "min", "max")]
    return f"{text[0]} ({text[1]}–{text[2]})"


def times(ratio: Mapping[str, float] | None) -> str:
    if ratio is None:
        return ""
    return shown(ratio, 2) if ratio.get("min") != ratio.get("max") else f"{ratio['median']:.2f}"


def rate(row: Row) -> str:
    """The median to hundreds, or to tens or ones if it is small, because runs differ by more."""
    median = row["perSecond"]["median"]
    return f"{round(median, -2 if median >= 1000 else -1 if median >= 100 else 0):,.0f}"


def lines(head: Sequence[str], body: Sequence[Sequence[str]], labels: int) -> str:
    """A table in which numbers follow the first `labels` columns."""
    first, *others = (f"| {' | '.join(cells)} |" for cells in (head, *body))
    return "\n".join([first, "|---" * labels + "|--:" * (len(head) - labels) + "|", *others])


def by_peer(rows: Sequence[Row], titles: Mapping[str, str], cell: Callable[[Row], str]) -> str:
    """A table with a line for each load and a column for each peer."""
    cells = {(row["load"], row["peer"]): cell(row) for row in rows}
    loads = dict.fromkeys(load for load, _ in cells)
    peers = dict.fromkeys(peer for _, peer in cells)
    body = [[titles.get(load, load), *(cells.get((load, peer), "") for peer in peers)] for load in loads]
    return lines(["Request", *(titles.get(peer, peer) for peer in peers)], body, 1)


def durations(options: Mapping[str, Any]) -> str:
    writes = f" ({options['write_seconds']} s for writes)" if "write_seconds" in options else ""
    return f"{options['rounds']} rounds of {options['seconds']:g} s{writes}"


def markdown(told: Told, columns: Sequence[Column] = COLUMNS) -> str:
    """The setup, every figure, and what has failed."""
    machine, options = told["machine"], told["options"]
    head = ["load", "peer", *(title for column in columns for title in [column.title, "×"][: 1 + column.ratio])]
    body = [[row["load"], row["peer"]] for row in told["rows"]]
    for cells, row in zip(body, told["rows"], strict=True):
        for figure, _, digits, has_ratio in columns:
            text = shown(row[figure], digits) if figure in row else ""
            cells.extend([text, times(row["ratio"].get(figure))][: 1 + has_ratio])
    busy = [one["load1"] for one in told["samples"]]
    host = (
        f"{machine['cores']} cores ({machine['processor']}), {machine['memoryGiB']} GiB, {machine['kernel']}, "
        f"{machine['fileSystem']}, a durable append of 4 KiB takes {machine['syncMs']} ms; "
        f"load average before: {machine['loadAverage'][0]:.1f}"
    )
    load = (
        f"{options['connections']} connections, closed loop, {options['keys']:,} keys, uniform, "
        f"{options['value_bytes']} bytes; {durations(options)}; "
        "median (least–most)."
    )
    parts = [
        host + (f", meanwhile {min(busy):.1f}–{max(busy):.1f}" if busy else ""),
        "\n".join(f"- {name}: {version}" for name, version in told["peers"].items()),
        load,
        lines(head, body, 2),
        *(f"FAILED: {text}" for text in told["failures"]),
    ]
    return "\n\n".join(parts)
