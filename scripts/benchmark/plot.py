"""Draws ratios over sizes as a grid of small charts, in SVG. Both axes are logarithmic."""

from collections.abc import Iterator
from html import escape
from itertools import cycle
from math import log2

# The ratios of one chart, by the curve's name and the size in bytes.
Curves = dict[str, dict[int, float]]

WIDTH = 190
HEIGHT = 130
MARGIN = 44
COLOURS = ["#0072b2", "#d55e00", "#009e73"]
RATIOS = [1 / 8, 1 / 4, 1 / 2, 1, 2, 4, 8, 16]


def size_label(size: int) -> str:
    unit = (size.bit_length() - 1) // 10
    return f"{size / 1024**unit:g} {['B', 'KiB', 'MiB', 'GiB'][unit]}"


def text(x: float, y: float, content: str, anchor: str = "start", colour: str = "#222") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{colour}">{escape(content)}</text>'


def y_of(ratio: float) -> float:
    """A ratio beyond the axis is drawn at its end."""
    bounded = min(max(ratio, RATIOS[0]), RATIOS[-1])
    return HEIGHT * log2(RATIOS[-1] / bounded) / log2(RATIOS[-1] / RATIOS[0])


def chart(title: str, curves: Curves) -> Iterator[str]:
    sizes = sorted({size for ratios in curves.values() for size in ratios})

    def x_of(size: int) -> float:
        return WIDTH * log2(size / sizes[0]) / max(1, log2(sizes[-1] / sizes[0]))

    yield text(0, -6, title)
    for ratio in RATIOS:
        yield f'<path d="M0 {y_of(ratio):.0f}h{WIDTH}" stroke="{"#222" if ratio == 1 else "#ddd"}"/>'
        yield text(-6, y_of(ratio) + 4, f"{ratio:g}", "end")
    for size in sizes[:: max(1, len(sizes) // 2)]:
        yield text(x_of(size), HEIGHT + 15, size_label(size), "middle")

    for ratios, colour in zip(curves.values(), cycle(COLOURS)):
        points = [(f"{x_of(size):.1f}", f"{y_of(ratio):.1f}") for size, ratio in ratios.items()]
        yield f'<polyline points="{" ".join(map(",".join, points))}" fill="none" stroke="{colour}"/>'
        yield from (f'<circle cx="{x}" cy="{y}" r="2" fill="{colour}"/>' for x, y in points)


def draw(panels: dict[tuple[str, str], Curves], title: str) -> str:
    """Each panel's key has the names of its row and its column."""
    rows = list(dict.fromkeys(row for row, _ in panels))
    columns = list(dict.fromkeys(column for _, column in panels))
    width = len(columns) * (WIDTH + MARGIN) + MARGIN
    height = len(rows) * (HEIGHT + MARGIN) + 1.5 * MARGIN

    parts = [f'<rect width="{width}" height="{height:.0f}" fill="#fff"/>', text(MARGIN, 16, title)]
    for number, (name, colour) in enumerate(zip(next(iter(panels.values())), cycle(COLOURS))):
        parts.append(text(MARGIN + 90 * number, 32, name, colour=colour))
    for (row, column), curves in panels.items():
        x = MARGIN + columns.index(column) * (WIDTH + MARGIN)
        y = 1.5 * MARGIN + rows.index(row) * (HEIGHT + MARGIN)
        parts += [f'<g transform="translate({x} {y:.0f})">', *chart(f"{row}: {column}", curves), "</g>"]

    attributes = f'viewBox="0 0 {width} {height:.0f}" font-family="sans-serif" font-size="11"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {attributes}>', *parts, "</svg>\n"])
