#!/usr/bin/env python3
"""Checks that scripts/checks/timers.md lists each duration above a minute, and that the names on that page exist.

It sees the defaults of configuration keys, and constants that are products of literals. List other timers by hand.
"""

import argparse
import math
import re
from collections.abc import Iterator
from pathlib import Path

from harness.process import ROOT, Trouble, main_with

PAGE = "scripts/checks/timers.md"
# The text in a definition that identifies its unit, and the seconds of that unit. The first match wins.
UNITS = {
    r'from_millis|_MS:|\dms"': 0.001,
    r'from_secs|_SECONDS:|\ds"|\* 60\b|86_400|3_?600': 1,
    r'from_mins|\dm"': 60,
    r'from_hours|\dh"': 3600,
    r'DAYS:|\dd"': 86_400,
}


def durations(path: Path, text: str) -> Iterator[tuple[str, float]]:
    """Yields each constant and configuration key with its seconds, or 0 if it does not look like a duration."""
    module = path.parent.name if path.stem == "mod" else path.stem
    code = re.split(r"\bmod tests \{", text)[0]
    for match in re.finditer(r'const (?!(?:HOUR|DAY):)(\w+): \w+ =([^;]*);|(\w+): Duration = ("\w+")', code):
        unit = next((seconds for sign, seconds in UNITS.items() if re.search(sign, match[0])), 0)
        factors = re.findall(r"\b\d[\d_]*", match[2] or match[4])
        yield match[3] or f"{module}::{match[1]}", unit * math.prod(map(int, factors))


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    listed = set(re.findall(r"`([\w:]+)`", Path(ROOT, PAGE).read_text()))
    existing: set[str] = set()
    problems = []
    for path in sorted([*Path(ROOT, "node").rglob("*.rs"), *Path(ROOT, "p2pctl").rglob("*.rs")]):
        text = path.read_text()
        existing.update(re.findall(r"\bfn (\w+)\(\)", text))
        if re.search(r"/(test|examples|fuzz)", str(path.relative_to(ROOT))):
            continue
        for name, seconds in durations(path, text):
            existing.add(name)
            if seconds > 60 and name not in listed:
                problems.append(f"add `{name}`, with the test in which it runs out")
    problems += [f"`{name}` does not exist" for name in sorted(listed - existing)]
    if problems:
        raise Trouble("\n  ".join([f"{PAGE} is out of date:", *problems]))
    print(f"{PAGE} agrees with the code")


if __name__ == "__main__":
    main_with(main)
