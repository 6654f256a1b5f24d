"""Draws factors as horizontal bars on a logarithmic scale, in SVG. A bar starts at 1, and extends left or right."""

import math
from collections.abc import Mapping, Sequence
from html import escape
from typing import NamedTuple

BLUE = "#1f618d"
ORANGE = "#ca6f1e"
GRAY = "#566573"
WIDTH = 1040
MARGIN = 12
AXIS_LEFT = 490
AXIS_RIGHT = 820
TOP = 66
ROW_HEIGHT = 22


class Bar(NamedTuple):
    """One row of a chart."""

    label: str
    factor: float
    text: str
    color: str
    release: str


def chart(title: str, ticks: Mapping[float, str], bars: Sequence[Bar]) -> str:
    """Return an SVG document. The ticks span the axis, and a longer bar ends at its edge."""
    height = TOP + ROW_HEIGHT * len(bars) + MARGIN
    lowest = min(ticks)
    highest = max(ticks)

    def x_of(factor: float) -> float:
        share = math.log(min(max(factor, lowest), highest) / lowest, highest / lowest)
        return AXIS_LEFT + share * (AXIS_RIGHT - AXIS_LEFT)

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" '
        'font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        f'<text x="{MARGIN}" y="24" font-size="15" font-weight="bold">{escape(title)}</text>',
        _text(WIDTH - MARGIN, TOP - 14, "release", "end", GRAY),
    ]
    for factor, text in ticks.items():
        x = x_of(factor)
        color = GRAY if factor == 1 else "#d5d8dc"
        parts.append(f'<line x1="{x:.0f}" x2="{x:.0f}" y1="{TOP - 8}" y2="{height - MARGIN}" stroke="{color}"/>')
        parts.append(_text(x, TOP - 14, text, "middle", GRAY))
    for place, bar in enumerate(bars):
        y = TOP + place * ROW_HEIGHT
        left, right = sorted((x_of(1), x_of(bar.factor)))
        parts += [
            _text(AXIS_LEFT - MARGIN, y + 12, bar.label, "end"),
            f'<rect x="{left:.0f}" y="{y}" width="{max(right - left, 1):.0f}" height="15" fill="{bar.color}"/>',
            _text(right + 6, y + 12, bar.text, "start", bar.color),
            _text(WIDTH - MARGIN, y + 12, bar.release, "end", GRAY),
        ]
    return "\n".join([*parts, "</svg>\n"])


def _text(x: float, y: float, text: str, anchor: str, color: str = "black") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{color}">{escape(text)}</text>'
