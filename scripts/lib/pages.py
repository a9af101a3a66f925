"""The commands on pages of documentation. The info string of a block says when it runs:

    ```sh                 scripts/checks/check_docs.sh runs it in a shell that all these blocks share; it must exit with 0
    ```sh exit=69         the same, but it must exit with this code
    ```sh background      runs in a separate shell until the end of the page; the next ```text must appear within 30 s
    ```sh clone           check_docs.sh --clone runs it in a new clone, before everything else, without the programs on the PATH.
                          The README's blocks also run in a folder where prebuilt_cargo.sh stands in for cargo
    ```sh host=NAME       check_hosts.sh, check_rpm.sh or check_containers.sh runs it as root on this host, where its story needs it
    ```console            the same for a session on several hosts: lines `HOST$ COMMAND`, with the output below, if any. A word with
                          `…` in a command stands for the last one like it that was printed
    ```sh example         only in docs/cli.md: nothing runs it, but `bash -n` and check_verbs.py must accept it
    ```sh skip            nothing runs it; CONTRIBUTING.md says why
    ```text               the output of the previous block, line by line; spacing may differ, and `…` matches anything. On hosts,
                          it may be an excerpt
    ```proto FILE         (or any other language with a file name) is written to FILE

A fence is three backticks at the start of a line. check_blocks.py rejects all other ways to write a block.

Lines for other actions of the reader:

    <!-- needs: PROGRAM... -->  skips the rest of the section, with a notice, if one of these programs is missing
    <!-- stop: COMMAND -->      presses Ctrl-C in the terminal where COMMAND runs
    <!-- running: COMMAND -->   starts this local cluster, which the page asks for in its text, and waits until it is ready
    <!-- instead: COMMAND -->   runs COMMAND in the background, in place of a skipped program
    <!-- type: TEXT -->         answers the questions of the next block on a host

As a program, this file prints the paths of all pages."""

import os
import re
import subprocess

# Options of blocks that only run when asked for.
SPECIAL = ("clone", "example", "host", "skip")
STEP = re.compile(
    r"^(?:#+ (?P<heading>[^\n]+)|<!-- (?P<action>needs|stop|running|instead|type): (?P<what>[^\n]*) -->"
    r"|```(?P<language>\S*)(?P<info>[^\n]*)\n(?P<body>.*?)^```)$",
    re.MULTILINE | re.DOTALL,
)


def all_pages() -> list[str]:
    """Returns the Markdown files in the current folder and below it, including new ones that git does not ignore."""
    listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", ":(icase)*.md"], text=True)
    return sorted({page for page in listed.split("\0") if os.path.isfile(page)})


def anchor(heading):
    """Returns the anchor that GitHub assigns to a heading."""
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


def steps(text):
    """Yields the heading above each block or action of a page, the block or action, and the output shown below it, or None."""
    found = list(STEP.finditer(text))
    heading = ""
    for step, following in zip(found, [*found[1:], None]):
        if step["heading"]:
            heading = step["heading"]
        else:
            yield heading, step, following["body"] if following and following["language"] == "text" else None


def options(block):
    """Returns the words of an info string, such as {"exit": "69"}."""
    return dict(word.partition("=")[::2] for word in block["info"].split())


def special(block):
    """Returns which of SPECIAL a block is, or None if it always runs."""
    return "host" if block["language"] == "console" else next((word for word in SPECIAL if word in options(block)), None)


if __name__ == "__main__":
    print("\n".join(all_pages()))
