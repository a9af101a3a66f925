"""The latest release (docs/upgrading.md): its source, its binaries, and the stock gRPC tools to use them with."""

import json
import os
import shutil
import sys
import tempfile
import tomllib
from pathlib import Path

from harness.process import ROOT, Trouble, run

COMMIT = "932bf4c7"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", Path(ROOT, "target"))).resolve()
WORK = TARGET / "released"
# Outside the clone, so that a fresh clone and `cargo clean` do not cost another build of the release.
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "p2p-core/released")
PROGRAMS = "p2p-node", "p2pctl"
REQUIREMENTS = Path(ROOT, "scripts/requirements.txt")


def source(commit: str = COMMIT) -> Path:
    """Returns a folder with the source. A shallow clone needs `git fetch --unshallow` first."""
    folder, archive = WORK / commit, WORK / f"{commit}.tar"
    folder.mkdir(parents=True, exist_ok=True)
    run("git", "archive", "--output", archive, commit, cwd=ROOT)
    run("tar", "-xf", archive, "-C", folder)
    return folder


def version(workspace: Path) -> str:
    return str(tomllib.loads((workspace / "Cargo.toml").read_text())["workspace"]["package"]["version"])


def cargo(workspace: Path, *arguments: str) -> Path:
    """Runs cargo on a copy of the released source, and returns the folder of its output.

    Intermediate files are shared with this tree, so that common dependencies are compiled once.
    """
    if version(workspace) == version(Path(ROOT)):
        raise Trouble(f"raise the version in Cargo.toml: Cargo would take the crates of {COMMIT} for this tree's")
    output = WORK / f"target-{version(workspace)}"
    run(
        "cargo",
        *arguments,
        f"--config=build.build-dir={json.dumps(str(TARGET))}",
        # Only its simulator needs the optimizer, and nobody debugs a release here.
        *(f"--config=profile.dev.package.p2p-{name}.opt-level=0" for name in ("types", "gossip", "balancer", "proto")),
        "--config=profile.dev.debug=false",
        "--target-dir",
        output,
        f"--manifest-path={workspace / 'Cargo.toml'}",
        # Not in the copy: the CFLAGS in its .cargo/config.toml would rebuild the shared dependencies back and forth.
        cwd=ROOT,
    )
    return output


def build(workspace: Path) -> Path:
    """Builds the debug binaries of a workspace, and returns their folder."""
    # With the whole workspace, dependencies get the same features as in `cargo test`, which has already compiled them.
    arguments = "build", "--locked", "--workspace", *(f"--bin={name}" for name in PROGRAMS)
    if workspace != Path(ROOT):
        return cargo(workspace, *arguments) / "debug"
    run("cargo", *arguments, cwd=ROOT)
    return TARGET / "debug"


def binaries(given: Path | None) -> Path:
    """Returns the folder of the released binaries. Unless one is given, they are built once for each commit."""
    if given:
        return given.resolve()
    cached = CACHE / COMMIT
    if not cached.exists():
        store(build(source()), cached)
    return cached


def store(built: Path, cached: Path) -> None:
    """Replaces the contents of the cache. The folder appears whole or not at all."""
    shutil.rmtree(CACHE, ignore_errors=True)
    partial = cached.with_suffix(".partial")
    partial.mkdir(parents=True)
    for name in PROGRAMS:
        shutil.copy(built / name, partial)
    partial.rename(cached)


def pack(source: Path, binaries: Path, package: Path) -> None:
    """Packs binaries with the script, unit and maintainer scripts of `source`."""
    with tempfile.TemporaryDirectory() as target:
        Path(target, "debug").symlink_to(binaries.resolve())
        variables = [f"CARGO_TARGET_DIR={target}", "DPKG_DEB_COMPRESSOR_TYPE=none"]
        run("env", *variables, source / "scripts/build_release.sh", "--debug", "--no-build")
        shutil.move(next(Path(target, "dist").glob("*.deb")), package)


def install_from_pypi(venv: Path, *requirements: str | Path) -> Path:
    """Returns the folder of the virtual environment's programs."""
    if not (venv / "bin/pip").exists():
        run(sys.executable, "-m", "venv", venv)
    run(venv / "bin/python", "-m", "pip", "install", "-q", "--disable-pip-version-check", *requirements)
    return venv / "bin"


def enter_grpc_environment() -> None:
    """Restarts the script in a virtual environment with grpcio, unless it already runs there."""
    if Path(sys.prefix) != WORK / "venv":
        python = install_from_pypi(WORK / "venv", "-r", REQUIREMENTS) / "python"
        os.execv(python, (python, *sys.argv))


def protoc(*arguments: str | Path) -> None:
    run(sys.executable, "-m", "grpc_tools.protoc", *arguments)
