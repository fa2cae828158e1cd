"""Draws throughput and p99 as bars, each peer beside the others."""

from xml.sax.saxutils import escape

from table import Row, Told, durations

COLOURS = ("#2a6f97", "#61a5c2", "#e09f3e", "#9e2a2b", "#6a994e", "#5e548e", "#7f5539", "#d16ba5", "#888888")
LEGEND_COLUMNS, LEGEND_WIDTH = 5, 170
BAR, GAP, LABEL, ROOM, LEFT = 16, 14, 18, 360, 110
PANELS = (("perSecond", "requests/s (more is better)", 0), ("p99Ms", "p99, ms (less is better)", 1))


def text(x: float, y: float, words: str, more: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" {more}>{escape(words)}</text>'


def bar(row: Row, figure: str, digits: int, scale: float, colour: str, x: int, y: int) -> list[str]:
    """A bar as long as the median, a line from least to most, and the median in figures."""
    one = row[figure]
    low, middle, high = (x + one[name] * scale for name in ("min", "median", "max"))
    centre = y + BAR / 2
    title = f"{row['peer']}: {one['median']:,.{digits}f} ({one['min']:,.{digits}f}–{one['max']:,.{digits}f})"
    box = f'<rect x="{x}" y="{y}" width="{middle - x:.1f}" height="{BAR - 2}" fill="{colour}"/>'
    line = f'<line x1="{low:.1f}" x2="{high:.1f}" y1="{centre - 1}" y2="{centre - 1}" stroke="#222"/>'
    return [
        f"<g><title>{escape(title)}</title>{box}{line}</g>",
        text(high + 5, centre + 3, f"{one['median']:,.{digits}f}"),
    ]


def panel(
    rows: list[Row], colours: dict[str, str], figure: str, title: str, digits: int, x: int, top: int
) -> tuple[list[str], int]:
    """Returns one figure of all loads, and its height. Each load has its own scale, or the slowest would vanish."""
    parts, y = [text(x, top, title, 'font-weight="bold"')], top + 12
    for load in dict.fromkeys(row["load"] for row in rows):
        own = [row for row in rows if row["load"] == load]
        scale = (ROOM - 70) / max(max(row[figure]["max"] for row in own), 1e-9)
        parts.append(text(x - 8, y + BAR * len(own) / 2 + 4, load, 'text-anchor="end"'))
        for row in own:
            parts += bar(row, figure, digits, scale, colours[row["peer"]], x, y)
            y += BAR
        y += GAP
    return parts, y


def draw(told: Told) -> str:
    """The whole picture."""
    rows = told["rows"]
    peers = list(dict.fromkeys(row["peer"] for row in rows))
    colours = {peer: COLOURS[index % len(COLOURS)] for index, peer in enumerate(peers)}
    parts, x, height = [], LEFT, 0
    top = 50 + (len(peers) - 1) // LEGEND_COLUMNS * LABEL
    for figure, title, digits in PANELS:
        drawn, bottom = panel([row for row in rows if figure in row], colours, figure, title, digits, x, top)
        parts += drawn
        x, height = x + ROOM + LEFT, max(height, bottom)
    for index, peer in enumerate(peers):
        left, y = LEFT + index % LEGEND_COLUMNS * LEGEND_WIDTH, 14 + index // LEGEND_COLUMNS * LABEL
        parts.append(f'<rect x="{left}" y="{y}" width="12" height="12" fill="{colours[peer]}"/>')
        parts.append(text(left + LABEL, y + 10, peer))
    machine, options = told["machine"], told["options"]
    note = (f"{machine['cores']} cores, {options['connections']} connections, {options['value_bytes']} B, "
            f"{options['keys']:,} keys; medians of {durations(options)}, "
            "lines from least to most; a scale for each load")
    parts.append(text(LEFT, height + 8, note, 'fill="#555"'))
    head = (f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {x - LEFT + 40} {height + 24}" '
            'font-family="sans-serif" font-size="12"><rect width="100%" height="100%" fill="#fff"/>')
    return "\n".join([head, *parts, "</svg>"])
