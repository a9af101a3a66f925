"""The code blocks of the manual's guides, for tests that follow them on hosts."""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from harness.host import Host
from harness.process import ROOT


def blocks(page: str, heading: str, language: str = "sh skip") -> list[str]:
    """The blocks of one language in a section of a page in docs/, including its subsections."""
    section = Path(ROOT, "docs", page).read_text().partition(f"# {heading}\n")[2].partition("\n## ")[0]
    found = re.findall(rf"^```{language}\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    assert found, f"{page} has no `{language}` block under {heading!r}"
    return found


def steps(block: str, places: Mapping[str, Sequence[Host]]) -> Iterator[tuple[Host, str]]:
    """Each command of a block, once for each host of the comment `# On PLACE` above it."""
    hosts = None
    for line in block.replace("\\\n", "").splitlines():
        if line.startswith("#"):
            hosts = places[line.removeprefix("# On ")]
            continue
        assert hosts is not None, f"no comment says where to run `{line}`"
        for host in hosts:
            yield host, line
