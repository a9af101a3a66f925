"""A line chart with a logarithmic axis, on which equal ratios look alike."""

import math
from html import escape

# Of the Okabe-Ito palette, which colour-blind readers can tell apart.
COLOURS = ["#0072b2", "#d55e00", "#009e73"]
TICKS = [digit * 10**power / 100 for power in range(5) for digit in (1, 2, 5)]
LEFT = 60
RIGHT = 580
TOP = 70
BOTTOM = 290


def text(x: float, y: float, words: str, colour: str = "#333") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" fill="{colour}">{escape(words)}</text>'


def svg(title: str, axis: str, steps: list[str], lines: dict[str, list[float]]) -> str:
    """Draws the lines that have a value for each of the `steps`."""
    lines = {name: line for name, line in lines.items() if len(line) == len(steps)}
    values = [value for line in lines.values() for value in line]
    low = max(tick for tick in TICKS if tick <= min(values))
    high = min(tick for tick in TICKS if tick > max(values))
    columns = [LEFT + 30 + (RIGHT - LEFT - 60) * step // (len(steps) - 1) for step in range(len(steps))]

    def y(value: float) -> int:
        return round(BOTTOM - (BOTTOM - TOP) * math.log(value / low, high / low))

    parts = ['<rect width="100%" height="100%" fill="#fff"/>', text(320, 24, title), text(320, BOTTOM + 42, axis)]
    parts += [text(x, BOTTOM + 20, step) for x, step in zip(columns, steps, strict=True)]
    for tick in TICKS[TICKS.index(low) : TICKS.index(high) + 1]:
        parts += [f'<path d="M{LEFT} {y(tick)}H{RIGHT}" stroke="#ddd"/>', text(LEFT - 24, y(tick) + 5, f"{tick:g}")]
    for number, (name, line) in enumerate(lines.items()):
        colour = COLOURS[number]
        points = list(zip(columns, map(y, line), strict=True))
        path = " ".join(f"{left},{top}" for left, top in points)
        parts.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2.5"/>')
        parts += [f'<circle cx="{left}" cy="{top}" r="4" fill="{colour}"/>' for left, top in points]
        parts += [text(x, y(value) - 10, f"{value:.2f}", colour) for x, value in zip(columns, line, strict=True)]
        parts.append(text(260 + 120 * number, 50, f"● {name}", colour))
    style = 'width="620" height="345" font-family="sans-serif" font-size="14" text-anchor="middle"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {style}>', *parts, "</svg>\n"])
