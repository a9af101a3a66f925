"""Servers that others wrote. Those that are missing are unpacked in cargo's target directory."""

import glob
import os
import shutil

import released
from nodes import Trouble

TOOLS = released.TARGET / "interop"


def install_etcd() -> None:
    """Unpacks Debian's packages: installing them would start a service."""
    folder = TOOLS / "etcd"
    os.environ["PATH"] += f":{folder}/usr/bin"
    if shutil.which("etcd") and shutil.which("etcdctl"):
        return
    folder.mkdir(parents=True, exist_ok=True)
    download = "apt-get download -q etcd-server etcd-client"
    # A new machine has no list of packages yet.
    released.run("sh", "-c", f"{download} || {{ apt-get update -q && {download}; }}", cwd=folder)
    for package in folder.glob("*.deb"):
        released.run("dpkg-deb", "-x", package, folder)


def install_from_conda(package: str, program: str) -> None:
    folder = TOOLS / f"conda-{package}"
    os.environ["PATH"] += f":{folder}/bin"
    if shutil.which(program):
        return
    if not shutil.which("micromamba"):
        raise Trouble(f"{program} is missing; install {package}, or micromamba")
    released.run("micromamba", "create", "-q", "-y", "-p", folder, "-c", "conda-forge", package)


def install_postgresql() -> None:
    os.environ["PATH"] += "".join(f":{debians}" for debians in glob.glob("/usr/lib/postgresql/*/bin"))
    install_from_conda("postgresql", "initdb")


def install_redis() -> None:
    install_from_conda("redis-server", "redis-server")


def install_prometheus() -> None:
    TOOLS.mkdir(parents=True, exist_ok=True)
    find = '. ./programs.sh && prometheus_program prometheus "$0"'
    program = released.run("sh", "-c", find, TOOLS, cwd=os.path.dirname(__file__))
    if not program:
        raise Trouble("Prometheus is missing (Debian: apt-get install prometheus)")
    os.environ["PATH"] += f":{os.path.dirname(program)}"
