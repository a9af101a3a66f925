"""The crate scripts/bench/rivals, which uses other projects' libraries: chitchat and foca."""

import os
import re
import subprocess

from nodes import ROOT

CRATE = os.path.join(ROOT, "scripts", "bench", "rivals")


def build():
    """Builds the crate. Prints a notice if that fails."""
    command = ["cargo", "build", "--release", "--locked", "--manifest-path", os.path.join(CRATE, "Cargo.toml")]
    if subprocess.run([*command, "--target-dir", target()]).returncode != 0:
        print("chitchat and foca could not be built; the first build needs a network")


def target():
    return os.path.join(os.path.abspath(os.environ.get("CARGO_TARGET_DIR", os.path.join(ROOT, "target"))), "rivals")


def program(name, *holds):
    """Returns the path of a program of the crate, or None, with a notice about what is missing, if it is not built."""
    path = os.path.join(target(), "release", name)
    if os.access(path, os.X_OK):
        return path
    print(f"{' and '.join(holds)} not built: skipped (run without --no-build to let cargo build them)")
    return None


def version(library):
    """Returns the version in the lock file."""
    with open(os.path.join(CRATE, "Cargo.lock")) as lock:
        return dict(re.findall(r'name = "(.*)"\nversion = "(.*)"', lock.read()))[library]
