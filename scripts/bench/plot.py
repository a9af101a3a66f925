"""A bar chart of ratios, with a line at 1. It follows the reader's light or dark colour scheme."""

from html import escape

# The bars have colours of the Okabe-Ito palette, which colour-blind readers can tell apart. The chart has its own
# background, so it stays readable on a page whose colour scheme differs from the browser's.
STYLE = """<style>
svg { --paper: #fff; --ink: #1f2328; --rule: #6e7781; --bar0: #0072b2; --bar1: #d55e00; --bar2: #009e73 }
@media (prefers-color-scheme: dark) {
  svg { --paper: #0d1117; --ink: #e6edf3; --rule: #9198a1; --bar0: #56b4e9; --bar1: #e69f00 }
}
text { fill: var(--ink) }
</style>"""
LEFT = 40
RIGHT = 550
TOP = 90
BOTTOM = 290
BAR = 48


def text(x: float, y: float, label: str, anchor: str = "middle") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{escape(label)}</text>'


def box(x: float, y: float, width: float, height: float, colour: str) -> str:
    return f'<rect x="{x:.0f}" y="{y:.0f}" width="{width:.0f}" height="{height:.0f}" style="fill: var(--{colour})"/>'


def svg(title: str, axis: str, steps: list[str], series: dict[str, list[float]]) -> str:
    """Draws a group of bars for each of the `steps`. Leaves out a series that does not have a value for each step."""
    series = {name: values for name, values in series.items() if len(values) == len(steps)}
    highest = max(1, *(value for values in series.values() for value in values))
    centres = [LEFT + (RIGHT - LEFT) * (step + 0.5) / len(steps) for step in range(len(steps))]

    def y(value: float) -> int:
        return round(BOTTOM - (BOTTOM - TOP) * value / highest)

    parts = [STYLE, box(0, 0, 640, 345, "paper"), text(320, 24, title), text((LEFT + RIGHT) / 2, BOTTOM + 42, axis)]
    parts += [text(x, BOTTOM + 20, step) for x, step in zip(centres, steps, strict=True)]
    parts.append(f'<path d="M{LEFT} {y(1)}H{RIGHT}" style="stroke: var(--rule)" stroke-dasharray="5 4"/>')
    parts.append(text(RIGHT + 8, y(1) + 5, "1 = equal", "start"))
    for number, (name, values) in enumerate(series.items()):
        colour = f"bar{number}"
        offset = number - len(series) / 2
        parts += [box(320 + 120 * offset, 39, 12, 12, colour), text(338 + 120 * offset, 50, name, "start")]
        for centre, value in zip(centres, values, strict=True):
            left = centre + BAR * offset
            parts.append(box(left + 2, y(value), BAR - 4, BOTTOM - y(value), colour))
            # Keeps the line at 1 from crossing the figure.
            parts.append(box(left + 4, y(value) - 19, BAR - 8, 18, "paper"))
            parts.append(text(left + BAR / 2, y(value) - 5, f"{value:.2f}"))
    parts.append(f'<path d="M{LEFT} {BOTTOM}H{RIGHT}" style="stroke: var(--rule)"/>')
    size = 'width="640" height="345" viewBox="0 0 640 345" font-family="sans-serif" font-size="14"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size}>', *parts, "</svg>\n"])
