"""What the checks in the parent folder assert with."""

from pathlib import Path

from nodes import Process, Trouble


def expect(found: object, wanted: object, what: str) -> None:
    if found != wanted:
        raise Trouble(f"{what}: expected {wanted!r}, got {found!r}")


def has_printed(process: Process, text: str, times: int = 1) -> bool:
    return bool(process.alive()) and Path(process.log).read_text().count(text) >= times
