"""The picture of a fixed load: how long calls take on both servers, on one logarithmic scale."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from xml.sax.saxutils import escape

Latencies = Mapping[str, Mapping[str, float]]
"""Milliseconds by percentile, then by server."""

WIDTH, LEFT, RIGHT = 760, 90, 40
ROW, HEAD, FOOT, GAP = 34, 62, 40, 46
COLOURS = {"kvserver": "ours", "etcd": "theirs"}

STYLE = """
  text { font: 14px system-ui, sans-serif; fill: #24292f }
  .card { fill: #ffffff; stroke: #d0d7de }
  .title { font-weight: 600 }
  .small { font-size: 12px; fill: #57606a }
  .grid { stroke: #d8dee4 }
  .between { stroke: #8c959f; stroke-width: 2 }
  .ours { fill: #0969da }
  .theirs { fill: #bc4c00 }
  @media (prefers-color-scheme: dark) {
    text { fill: #e6edf3 }
    .card { fill: #161b22; stroke: #30363d }
    .small { fill: #9198a1 }
    .grid { stroke: #30363d }
    .ours { fill: #58a6ff }
    .theirs { fill: #f0883e }
  }
"""


def _text(x: float, y: float, text: str, kind: str = "", anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" class="{kind}" text-anchor="{anchor}">{escape(text)}</text>'


def ticks(lowest: float, highest: float) -> list[float]:
    """Return round values that enclose all others.

    >>> ticks(0.3, 12)
    [0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0]
    """
    values = [digit * 10.0**power for power in range(-3, 6) for digit in (1, 2, 5)]
    first = max(number for number, value in enumerate(values) if value <= lowest)
    last = min(number for number, value in enumerate(values) if value >= highest and number > first)
    return [round(value, 3) for value in values[first : last + 1]]


def draw(title: str, panels: Mapping[str, Latencies]) -> str:
    """Return an SVG with a panel for each kind of call, readable on light and on dark pages."""
    every = [value for panel in panels.values() for pair in panel.values() for value in pair.values()]
    scale = ticks(min(every), max(every))
    span = math.log(scale[-1] / scale[0])

    def across(value: float) -> float:
        return LEFT + (WIDTH - LEFT - RIGHT) * math.log(value / scale[0]) / span

    parts = [_text(20, 28, title, "title")]
    x = float(WIDTH - 20)
    for server in reversed(COLOURS):
        parts.append(_text(x, 28, server, anchor="end"))
        x -= 8 * len(server) + 10
        parts.append(f'<circle cx="{x:.0f}" cy="23" r="6" class="{COLOURS[server]}"/>')
        x -= 16
    y = HEAD
    for name, latencies in panels.items():
        bottom = y + ROW * len(latencies) + 8
        parts.append(_text(20, y, name, "title"))
        for tick in scale:
            parts.append(f'<path d="M{across(tick):.1f} {y + 8}V{bottom}" class="grid"/>')
            parts.append(_text(across(tick), bottom + 16, f"{tick:g} ms", "small", "middle"))
        for number, (percentile, pair) in enumerate(latencies.items()):
            parts += _row(y + 8 + ROW * (number + 0.5), percentile, pair, across)
        y = bottom + GAP
    height = y - GAP + FOOT
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" role="img">\n'
        f"<title>{escape(title)}</title>\n<style>{STYLE}</style>\n"
        f'<rect x="1" y="1" width="{WIDTH - 2}" height="{height - 2}" rx="8" class="card"/>\n'
        + "\n".join(parts)
        + "\n</svg>\n"
    )


def _row(y: float, percentile: str, pair: Mapping[str, float], across: Callable[[float], float]) -> Sequence[str]:
    """Draw a percentile: a dot for each server, with its figure on the outer side."""
    ends = sorted(pair, key=lambda server: pair[server])
    left, right = (across(pair[server]) for server in ends)
    parts = [
        _text(20, y + 5, percentile, "small"),
        f'<path d="M{left:.1f} {y:.0f}H{right:.1f}" class="between"/>',
    ]
    for server, x, anchor, shift in ((ends[0], left, "end", -11), (ends[1], right, "start", 11)):
        parts.append(f'<circle cx="{x:.1f}" cy="{y:.0f}" r="6" class="{COLOURS[server]}"/>')
        parts.append(_text(x + shift, y + 5, f"{float(f'{pair[server]:.2g}'):g}", anchor=anchor))
    return parts
