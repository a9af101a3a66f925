"""Which features Cargo enables for the README's commands, and for the package; and what a release is made of."""

import subprocess
import tomllib
from pathlib import Path

import pytest

from harness.process import ROOT, run

X86_64_FILES = ["p2p-core-0.10.0-x86_64-linux.tar.gz", "p2p-node_0.10.0_amd64.deb", "p2p-node-0.10.0-1.x86_64.rpm"]
ARM64_FILES = ["p2p-core-0.10.0-aarch64-linux.tar.gz", "p2p-node_0.10.0_arm64.deb", "p2p-node-0.10.0-1.aarch64.rpm"]
MACOS_FILES = ["p2p-core-0.10.0-arm64-macos.tar.gz"]
ALL_FILES = X86_64_FILES + ARM64_FILES + MACOS_FILES


def features(selection):
    tree = run("cargo", "tree", "--locked", "--prefix=none", "--format={p} {f}", *selection.split(), cwd=ROOT)
    return set(tree.replace(" (*)", "").splitlines())


@pytest.mark.smoke
def test_the_tests_reuse_the_build_of_the_quick_start():
    assert features("--workspace --edges=no-dev") - features("--workspace") == set()


@pytest.mark.smoke
def test_the_package_has_no_test_hooks():
    enabled = {
        name for line in features("-p p2p-node -p p2pctl --edges=no-dev") for name in line.split(" ")[-1].split(",")
    }
    assert enabled & {"rt-multi-thread", "testing", "test-util"} == {"rt-multi-thread"}


def test_mimalloc_is_a_default_that_a_program_can_turn_off():
    """Cargo allows one version of mimalloc in a build, and a program that embeds a node may have its own."""
    assert any("mimalloc" in crate for crate in features("-p p2p-node --edges=normal"))
    assert not any("mimalloc" in crate for crate in features("-p p2p-node --edges=normal --no-default-features"))


def run_script(name, *arguments):
    return subprocess.run([Path(ROOT, "scripts", name), *arguments], capture_output=True, text=True)


def release_notes_without(missing, directory):
    for name in ALL_FILES:
        if name not in missing:
            (directory / name).write_text("built")
    return run_script("release_notes.sh", directory, "0.10.0")


@pytest.mark.parametrize("missing", [[], ARM64_FILES, MACOS_FILES, ARM64_FILES + MACOS_FILES])
def test_the_notes_of_a_release_name_exactly_the_missing_files(missing, tmp_path):
    release_notes = release_notes_without(missing, tmp_path)
    assert release_notes.returncode == 0
    assert [name for name in ALL_FILES if name in release_notes.stdout] == missing
    assert bool(release_notes.stdout) == bool(missing)


@pytest.mark.parametrize("missing", X86_64_FILES)
def test_a_release_needs_each_file_for_x86_64(missing, tmp_path):
    release_notes = release_notes_without([missing], tmp_path)
    assert release_notes.returncode == 1
    assert missing in release_notes.stderr


def test_a_release_has_the_version_of_the_workspace_and_its_tag_must_match():
    version = tomllib.loads(Path(ROOT, "Cargo.toml").read_text())["workspace"]["package"]["version"]
    for tag in "", f"v{version}":
        assert run_script("release_version.sh", tag).stdout == f"{version}\n"
    refused = run_script("release_version.sh", "v0.0.1")
    assert refused.returncode == 1
    assert f"the tag is v0.0.1, but Cargo.toml has version {version}" in refused.stderr
