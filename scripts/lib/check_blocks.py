#!/usr/bin/env python3
"""check_blocks.py PAGE...: checks that each block on the pages says what it is, and that the script that pages.py names for it
follows its page or section. Prints the others and exits with 1 if there are any. Ignores benchmarks.md, whose commands are the
measurements themselves."""

import re
import sys

from pages import anchor, special, steps

# The calls that run each kind of block.
CALLS = {
    None: (["scripts/checks/check_docs.sh"], "follow"),
    "clone": (["scripts/checks/check_docs.sh"], "--only clone"),
    "host": (["scripts/checks/check_hosts.sh", "scripts/checks/check_containers.sh", "scripts/checks/check_rpm.sh"], "follow"),
}


def followed(script, call):
    """Returns the pages and sections that a script passes to these calls."""
    with open(script, encoding="utf-8") as file:
        calls = re.findall(rf"{call} ((?!-)(?:\\\n|.)*)", file.read())
    return " ".join(calls).replace("\\\n", " ").split()


def findings(page):
    with open(page, encoding="utf-8") as file:
        text = file.read()
    for heading, step, _ in steps(text):
        if step["language"] == "":
            yield f'{page}, "{heading}": a block does not say what it is (sh, text, console, log, diagram, ...)'
        elif step["language"] in ("sh", "console") and special(step) != "skip":
            scripts, call = CALLS[special(step)]
            if not any({page, f"{page}#{anchor(heading)}"}.intersection(followed(it, call)) for it in scripts):
                yield f'{page}, "{heading}": {" or ".join(scripts)} does not run a block of this section'


def main():
    pages = [page for page in sys.argv[1:] if not page.endswith("benchmarks.md")]
    found = dict.fromkeys(finding for page in pages for finding in findings(page))
    if found:
        sys.exit("\n".join(found))
    print(f"{len(pages)} pages: a script runs each block")


if __name__ == "__main__":
    main()
