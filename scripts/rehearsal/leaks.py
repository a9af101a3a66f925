"""Looks for the secret that the company's URLs hold, in everything that people or other hosts get to see."""

from collections.abc import Iterator
from pathlib import Path

from company import SECRET, Company

PATHS = ["/metrics", "/health?stats", "/cluster/nodes"]
COMMANDS = ["doctor", "services list -o wide", "services list -o json", "cluster status", "cluster events"]


def violations(company: Company) -> Iterator[str]:
    responses = {f"{path} of {host.name}": host.get(path) for host in company.nodes.values() for path in PATHS}
    for host in company.root, company.standby:
        for command in COMMANDS:
            if not host.attempt(f"p2pctl {command}").stdout and host is company.root:
                yield f"p2pctl {command} prints nothing"
    responses |= {str(log): log.read_text(errors="replace") for log in Path().glob("*/*.log")}
    for source, text in responses.items():
        yield from (f"a secret is in {source}: {line[:300]}" for line in text.splitlines() if SECRET in line)
