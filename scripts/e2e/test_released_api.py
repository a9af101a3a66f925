"""Compiles the p2pctl and the examples of the latest release, unchanged, against the crates of this tree.

Unlike the list of released paths in the tests, this sees signatures, and messages that callers build in full.
"""

import re
import shutil
from pathlib import Path

import pytest

from harness import released
from harness.process import ROOT, run

# The crates that have examples, by their folder.
WITH_EXAMPLES = {"node": "p2p-node", "node/client": "p2p-client"}


def keep_only_examples(folder: Path, crate: str) -> None:
    """Turns a crate into a package of its examples, which depends on the present crate of that name."""
    for part in "src", "tests":
        shutil.rmtree(folder / part, ignore_errors=True)
    manifest = (folder / "Cargo.toml").read_text().replace(f'name = "{crate}"', f'name = "{crate}-examples"', 1)
    (folder / "Cargo.toml").write_text(manifest.replace("[dependencies]", f"[dependencies]\n{crate}.workspace = true"))


@pytest.mark.compiles
def test_programs_of_the_latest_release_compile():
    workspace = released.WORK / "programs"
    shutil.rmtree(workspace, ignore_errors=True)
    shutil.copytree(released.source(), workspace)
    for folder, crate in WITH_EXAMPLES.items():
        keep_only_examples(workspace / folder, crate)
    manifest = (workspace / "Cargo.toml").read_text()
    manifest = re.sub(r"(?m)^members = .*", f"members = {['p2pctl', *WITH_EXAMPLES]}", manifest)
    (workspace / "Cargo.toml").write_text(manifest.replace('{ path = "', f'{{ path = "{ROOT}/'))
    shutil.copy(Path(ROOT, "Cargo.lock"), workspace)
    released.cargo(workspace, "check", "--workspace", "--bins", "--examples")


@pytest.mark.compiles
def test_a_program_that_embeds_a_node_gets_no_mimalloc():
    """Cargo allows one version of it in a build, so ours would displace the program's own."""
    crates = run("cargo", "tree", "--locked", "--package=p2p-node", "--edges=normal", "--prefix=none", cwd=ROOT)
    assert "p2p-heap" in crates
    assert "mimalloc" not in crates
