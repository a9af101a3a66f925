#!/usr/bin/env python3
"""Checks that each page of the manual that a program, unit, alert or sample configuration names exists, with its
heading. Prints the links that do not, and exits with 1 if there are any."""

import re
import sys
from pathlib import Path

from check_links import headings

FOLDERS = ["node", "p2pctl", "proto", "config", "deploy"]
SUFFIXES = {".rs", ".proto", ".js", ".json", ".service", ".yaml", ".yml"}
# A page has its folder before it, or a heading after it. Messages fill in the folder of the installed manual.
LINK = re.compile(
    r"docs/(?P<page>[\w/-]+\.md)(?:#(?P<anchor>[\w-]+))?|\}/(?P<installed>[\w-]+\.md)#(?P<section>[\w-]+)"
)


def sources() -> list[Path]:
    problems = []
    for folder in FOLDERS:
        for path in Path(folder).rglob("*"):
            # What a release has written names that release's pages.
            if path.suffix in SUFFIXES and "released" not in path.parts and path.is_file():
                problems.append(path)
    return problems


def main() -> None:
    broken = []
    count = 0
    for source in sources():
        for link in LINK.finditer(source.read_text(errors="replace")):
            count += 1
            page = Path("docs", link["page"] or link["installed"])
            anchor = link["anchor"] or link["section"]
            if not page.exists():
                broken.append(f"{source}: {page} does not exist")
            elif anchor and anchor not in headings(page):
                broken.append(f"{source}: {page} has no heading for #{anchor}")
    if broken:
        sys.exit("\n".join(broken))
    print(f"{count} links in programs and their files are valid")


if __name__ == "__main__":
    main()
