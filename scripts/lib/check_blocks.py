#!/usr/bin/env python3
"""check_blocks.py PAGE...: checks that each block on the pages says what it is, and that the script that pages.py names for it
follows its page or section. Rejects blocks that Markdown renders but pages.py cannot see, such as indented ones. Prints what is
wrong and exits with 1 if anything is."""

import re
import subprocess
import sys
from collections.abc import Iterator

from pages import STEP, anchor, options, special, steps

# The commands of these pages are the measurements and the checks themselves, so no script follows them.
NOT_FOLLOWED = ("docs/benchmarks.md", "docs/design/benchmarks.md", "CONTRIBUTING.md")
REFERENCE = "docs/cli.md"
# Commands are `sh` or `console`. Under another name, such as `bash`, nothing would run them. A file may have any language.
LANGUAGES = (
    "sh console text log diagram usage caddyfile cron dockerfile go ini java js json nginx promql proto python ruby rust sql "
    "toml yaml"
).split()
OPTIONS = ("background", "clone", "example", "exit", "host", "skip")
# Any fence, also in a quote or a list.
FENCE = re.compile(r"(?:[\s>]|[-+*]\s|\d+[.)]\s)*(?:`{3,}[^`]*$|~{3,})")
INDENTED = re.compile(r"(?: {0,3}> ?)*+(?: {4}| *\t)\s*(?![-+*] |\d+[.)] )\S")
ACTION = re.compile(r"<!--\s*(?:needs|stop|running|instead|type)\s*:")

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


def unseen(text: str) -> Iterator[tuple[int, str]]:
    """Yields the number of each line that pages.py would overlook or misread, and what to do about it."""
    opened = 0
    in_paragraph = False
    for number, line in enumerate(text.split("\n"), 1):
        if opened and line == "```":
            opened = 0
        elif not opened and re.fullmatch(r"```[^`]*", line):
            opened = number
        elif FENCE.match(line) and (not opened or re.match(r" {0,3}```", line)):
            yield number, "write a fence as three backticks at the start of a line, and close it with nothing else on the line"
        elif not opened:
            prose = re.sub(r"`[^`]*`", "code", line)
            if (INDENTED.match(line) and not in_paragraph) or re.search(r"<pre\b", prose, re.IGNORECASE):
                yield number, "write code between fences, not indented or in <pre>"
            elif ACTION.search(prose) and not STEP.fullmatch(line):
                yield number, "write an action as `<!-- ACTION: TEXT -->`, alone at the start of a line"
        in_paragraph = bool(line.strip("> \t")) and not line.startswith(("#", "```"))
    if opened:
        yield opened, "this block is never closed"


def findings(page):
    with open(page, encoding="utf-8") as file:
        text = file.read()
    for number, advice in unseen(text):
        yield f"{page}:{number}: {advice}"
    if page in NOT_FOLLOWED:
        return
    for heading, step, _ in steps(text):
        if step["action"]:
            continue
        is_file = re.fullmatch(r" \S*[./]\S+", step["info"])
        if step["language"] not in LANGUAGES and not is_file:
            yield f'{page}, "{heading}": the block ```{step["language"]} does not say what it is ({", ".join(LANGUAGES)})'
        elif step["language"] == "sh" and not set(options(step)).issubset(OPTIONS):
            yield f'{page}, "{heading}": the block ```sh{step["info"]} has an unknown option (known: {", ".join(OPTIONS)})'
        elif "example" in options(step) and (page, step["language"]) != (REFERENCE, "sh"):
            yield f'{page}, "{heading}": only the `sh` blocks of {REFERENCE} may be marked `example`'
        elif special(step) == "example":
            parsed = subprocess.run(["bash", "-n"], input=step["body"], capture_output=True, text=True)
            # An unclosed here-document is only a warning.
            if parsed.returncode != 0 or parsed.stderr:
                yield f'{page}, "{heading}": an example does not parse: {parsed.stderr.strip()}'
        elif step["language"] in ("sh", "console") and special(step) != "skip":
            scripts, call = CALLS[special(step)]
            if not any({page, f"{page}#{anchor(heading)}"}.intersection(followed(it, call)) for it in scripts):
                yield f'{page}, "{heading}": {" or ".join(scripts)} does not run a block of this section'


def main():
    pages = sys.argv[1:]
    found = dict.fromkeys(finding for page in pages for finding in findings(page))
    if found:
        sys.exit("\n".join(found))
    print(f"{len(pages)} pages: a script runs each block")


if __name__ == "__main__":
    main()
