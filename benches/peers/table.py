"""Samples summed up, and shown as one Markdown table: medians, ranges, ratios to the first peer."""

import statistics
from typing import NamedTuple


class Column(NamedTuple):
    figure: str
    title: str
    digits: int
    ratio: bool = False


COLUMNS = (
    Column("perSecond", "requests/s", 0, ratio=True),
    Column("p50Ms", "p50, ms", 2),
    Column("p99Ms", "p99, ms", 1, ratio=True),
    Column("cpuUs", "server CPU, µs a request", 0, ratio=True),
)


def summary(samples, peers, loads, columns=COLUMNS):
    """A row for each load and peer: median, least and most of each figure, and ratios to the first peer that has this load."""
    rows = []
    for load in loads:
        base = None
        for peer in peers:
            own = [one for one in samples if one["peer"] == peer and one["load"] == load]
            if not own:
                continue
            row = {"load": load, "peer": peer, "rounds": len(own)}
            base = base or own
            row["ratio"] = {}
            for figure, *_ in columns:
                values = [one[figure] for one in own]
                row[figure] = {"median": statistics.median(values), "min": min(values), "max": max(values)}
                row["ratio"][figure] = ratio_of(values, [one[figure] for one in base])
            rows.append(row)
    return rows


def ratio_of(values, base):
    """The ratio of the medians, and the least and most of the rounds' own ratios if both have all rounds. None without a base."""
    if not all(base):
        return None
    ratio = {"median": statistics.median(values) / statistics.median(base)}
    if len(values) == len(base):
        rounds = [value / other for value, other in zip(values, base)]
        ratio |= {"min": min(rounds), "max": max(rounds)}
    return ratio


def shown(figure, digits):
    """Median (least–most)."""
    text = [f"{figure[name]:,.{digits}f}" for name in ("median", "min", "max")]
    return f"{text[0]} ({text[1]}–{text[2]})"


def times(ratio):
    if ratio is None:
        return ""
    return shown(ratio, 2) if ratio.get("min") != ratio.get("max") else f"{ratio['median']:.2f}"


def loop(options):
    """What makes a request begin."""
    rate = options.get("rate")
    return "closed loop" if rate is None else f"open loop, {rate:g} requests due a second"


def markdown(told, columns=COLUMNS):
    """Facts, table, and what is missing from it."""
    machine, options = told["machine"], told["options"]
    lines = [
        f"{machine['cores']} cores ({machine['processor']}), {machine['memoryGiB']} GiB, {machine['kernel']}, {machine['fileSystem']}, "
        f"a durable append of 4 KiB takes {machine['syncMs']} ms; load average before: {machine['loadAverage'][0]:.1f}"
        + loads_seen(told["samples"]),
        "",
        *(f"- {name}: {version}" for name, version in told["peers"].items()),
        "",
        f"{options['connections']} connections, {loop(options)}, {options['keys']:,} keys, uniform, {options['value_bytes']} bytes; "
        f"{options['rounds']} rounds of {options['seconds']:g} s each; median (least–most).",
        "",
        *lines_of(told["rows"], options["batch"], columns),
    ]
    for name, missing in told["skipped"].items():
        lines.append(f"| | {name} | skipped: {'; '.join(missing)} is missing |" + " |" * (len(titles(columns)) - 1))
    lines += [f"\nFAILED: {text}" for text in told["failures"]]
    return "\n".join(lines)


def titles(columns):
    return [title for column in columns for title in [column.title, "×"][:1 + column.ratio]]


def lines_of(rows, batch, columns=COLUMNS):
    """The table itself."""
    head = ["load", "peer", *titles(columns)]
    lines = [f"| {' | '.join(head)} |", "|---" * len(head) + "|"]
    for row in rows:
        fields = [f"batchGet of {batch}" if row["load"] == "batchGet" else row["load"], row["peer"]]
        for figure, _, digits, has_ratio in columns:
            fields += [shown(row[figure], digits), times(row["ratio"][figure])][:1 + has_ratio]
        lines.append(f"| {' | '.join(fields)} |")
    return lines


def loads_seen(samples):
    """The load average while it was measured, which the load itself is part of."""
    seen = [one["load1"] for one in samples]
    return f", meanwhile {min(seen):.1f}–{max(seen):.1f}" if seen else ""
