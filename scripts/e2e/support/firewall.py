"""A firewall on the loopback of a test that runs in a network of its own."""

from harness.process import run

NEW = "tcp flags & (syn | ack) == syn"


def drop(*matches: str, verdict: str = "drop") -> None:
    run("nft", "add table ip wall; add chain ip wall input { type filter hook input priority 0; }")
    for match in matches:
        run("nft", f"add rule ip wall input {match} {verdict}")


def repair() -> None:
    run("nft", "delete table ip wall")
