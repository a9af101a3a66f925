#!/usr/bin/env python3
"""check_links.py [--installed] PAGE...: checks that each link on a page leads to an existing file and heading, and that files
named in plain text, such as docs/tokens.md, exist; with --installed only the links, because a release does not have all files.
Prints broken links and exits with 1 if there are any."""

import os
import re
import sys

from pages import anchor


def headings(path):
    """Returns the anchors of a page."""
    with open(path, encoding="utf-8") as file:
        text = re.sub(r"^```.*?^```$", "", file.read(), flags=re.MULTILINE | re.DOTALL)
    return {anchor(heading) for heading in re.findall(r"^#+ (.+)$", text, re.MULTILINE)}


def findings(page, installed):
    with open(page, encoding="utf-8") as file:
        text = re.sub(r"^```.*?^```$", "", file.read(), flags=re.MULTILINE | re.DOTALL)
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"\w+:", target):
            continue
        name, _, anchor = target.partition("#")
        path = os.path.normpath(os.path.join(os.path.dirname(page), name)) if name else page
        if not os.path.exists(path):
            yield f"{page}: {target} does not exist"
        elif anchor and anchor not in headings(path):
            yield f"{page}: {path} has no heading for #{anchor}"
    if installed:
        return
    for name in re.findall(r"(?<![\w/(.\[])(?:docs|deploy|scripts|config)/[\w./-]*\w\.(?:md|sh|py|ya?ml)\b", text):
        if not os.path.exists(name):
            yield f"{page}: {name} does not exist"


def main():
    installed = sys.argv[1:2] == ["--installed"]
    pages = sys.argv[2 if installed else 1 :]
    found = [finding for page in pages for finding in findings(page, installed)]
    if found:
        sys.exit("\n".join(found))
    print(f"{len(pages)} pages: all links are valid")


if __name__ == "__main__":
    main()
