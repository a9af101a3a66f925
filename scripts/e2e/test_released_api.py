"""Compiles the Rust code of the latest release's manual and its two examples, unchanged, against today's crates."""

import re
import shutil
from pathlib import Path

from harness import released
from harness.process import ROOT

PACKAGE = """
[package]
name = "released-programs"
version.workspace = true
edition.workspace = true

[dependencies]
anyhow.workspace = true
clap.workspace = true
greeter-proto = { path = "examples/greeter/proto" }
p2p-client.workspace = true
p2p-node.workspace = true
p2p-proto = { workspace = true, features = ["transport"] }
tokio.workspace = true
tokio-stream.workspace = true
tonic.workspace = true
tonic-types.workspace = true
"""


def manual_as_program(source: Path) -> str:
    """Puts the two blocks of docs/rust.md that use our crates into their frame. The other blocks name a file."""
    client, embedded = re.findall(r"(?ms)^```rust\n(.*?)^```", (source / "docs/rust.md").read_text())
    frame = Path(ROOT, "scripts/e2e/support/rust_manual.rs").read_text()
    return frame.replace("CLIENT_BLOCK;", client).replace("EMBEDDED_BLOCK", embedded)


def write_programs(workspace: Path) -> None:
    source = released.source()
    shutil.rmtree(workspace, ignore_errors=True)
    shutil.copytree(source / "node/examples/greeter", workspace / "examples/greeter")
    shutil.copy(source / "node/client/examples/call.rs", workspace / "examples")
    (workspace / "examples/manual.rs").write_text(manual_as_program(source))
    # With the workspace's profiles and this tree's versions, Cargo reuses the dependencies that it has checked.
    manifest = re.sub(r"(?m)^members = .*", "", (source / "Cargo.toml").read_text())
    (workspace / "Cargo.toml").write_text(manifest.replace('{ path = "', f'{{ path = "{ROOT}/') + PACKAGE)
    shutil.copy(Path(ROOT, "Cargo.lock"), workspace)


def test_the_manual_and_the_examples_of_the_latest_release_compile():
    workspace = released.WORK / "programs"
    write_programs(workspace)
    released.cargo(workspace, "check", "--example=greeter", "--example=call", "--example=manual")
