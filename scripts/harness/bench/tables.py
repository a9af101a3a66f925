"""Tables as aligned text or Markdown."""

import re

# Right-aligned cells: a number with its unit or range.
FIGURE = re.compile(r"([\d.,]+( [^ ]{1,3}| \([\d.,-]+\))?)?")


class Table:
    """Rows of text under a heading. Empty columns are omitted."""

    def __init__(self, *heading):
        self.heading, self.rows = heading, []

    def row(self, *cells):
        self.rows.append([str(cell) for cell in cells])

    def text(self, markdown):
        told = [column for column in range(len(self.heading)) if any(row[column] for row in self.rows)]
        heading, *rows = ([line[column] for column in told] for line in (self.heading, *self.rows))
        if markdown:
            lines = [heading, ["---"] * len(heading), *rows]
            return "\n".join(re.sub(r"(?<=\|)  (?=\|)", " ", f"| {' | '.join(line)} |") for line in lines)
        lines = [heading, *rows]
        widths = [max(len(line[column]) for line in lines) for column in range(len(heading))]
        right = [all(FIGURE.fullmatch(row[column]) for row in rows) for column in range(len(widths))]
        place = lambda cell, width, right: cell.rjust(width) if right else cell.ljust(width)  # noqa: E731
        return "\n".join("  ".join(map(place, line, widths, right)).rstrip() for line in lines)


class Ratios(Table):
    """A row for each question: our figure, and those of the others with ours as a multiple of each."""

    def __init__(self, *others):
        super().__init__("", "ours", *others)

    def ask(self, question, found, digits, others=()):
        """Adds a row. `others` has (figure, ratio or None) or None for each column."""
        if found is None and not any(others):
            return
        beside = [f"{other[0]:,.{digits}f}{bracketed(other[1])}" if other else "" for other in others]
        beside += [""] * (len(self.heading) - 2 - len(beside))
        self.row(question, "" if found is None else f"{found:,.{digits}f}", *beside)


def bracketed(ratio):
    if ratio is None:
        return ""
    return f" ({ratio:.2f})" if ratio >= 0.1 else f" ({ratio:.2g})"
