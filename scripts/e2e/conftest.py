"""Fixtures: binaries, clusters and the scripts that bring their own hosts."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from harness import namespaces, released, servers
from harness.host import Host, prepare_hosts
from harness.nodes import Cluster
from harness.process import ROOT, wait_for

from .support.node_pair import Pair, start_pair
from .support.on_host import create_token
from .support.server import serve_tcp

# grpcio reads these when it is imported.
os.environ.update(GRPC_ENABLE_FORK_SUPPORT="0", GRPC_VERBOSITY="ERROR")

LOG_LINES = 40
VERDICT_LINES = 6
CLUSTERS = pytest.StashKey[list[Cluster]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--binaries", type=Path, metavar="DIR", help="p2p-node and p2pctl; default: a debug build")
    parser.addoption("--released", type=Path, metavar="DIR", help="those of the latest release; default: build them")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the end of each process's log to a failure."""
    report = yield
    for cluster in item.stash.get(CLUSTERS, []) if report.failed else []:
        for log in sorted(Path(cluster.directory).glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()
            report.sections.append((log.name, "\n".join(lines[-LOG_LINES:])))
    return report


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs a test with the marker `namespaces` in a pytest of its own."""
    if not pyfuncitem.get_closest_marker("namespaces") or namespaces.is_inside():
        return None
    arguments = [
        f"{pyfuncitem.path}::{pyfuncitem.name}",
        "-mnamespaces",
        f"--binaries={pyfuncitem.funcargs['binaries']}",
    ]
    if "released_binaries" in pyfuncitem.funcargs:
        arguments.append(f"--released={pyfuncitem.funcargs['released_binaries']}")
    assert subprocess.call(namespaces.isolate(sys.executable, "-m", "pytest", *arguments)) == 0
    return True


@pytest.fixture(scope="session")
def binaries(pytestconfig: pytest.Config) -> Path:
    return Path(pytestconfig.getoption("binaries") or released.build(Path(ROOT))).resolve()


@pytest.fixture(scope="session")
def released_binaries(pytestconfig: pytest.Config) -> Path:
    return released.binaries(pytestconfig.getoption("released"))


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    """What ends with the test, including its changes to the environment."""
    with mock.patch.dict(os.environ), ExitStack() as running:
        yield running


@pytest.fixture
def new_cluster(binaries: Path, stack: ExitStack, request: pytest.FixtureRequest) -> Callable[..., Cluster]:
    """Makes certificates for nodes, the first a coordinator, and enters their directory. Keywords are settings."""

    def create(*names: str, folder: Path = binaries, **settings: Any) -> Cluster:
        # Tests make more administrative requests than an operator would.
        cluster: Cluster = stack.enter_context(Cluster(folder, names, {"rate_limit_default_requests": 0} | settings))
        request.node.stash.setdefault(CLUSTERS, []).append(cluster)
        stack.enter_context(chdir(cluster.directory))
        os.environ.update(
            PATH=f"{binaries}:{os.environ['PATH']}",
            XDG_CONFIG_HOME=cluster.directory,
            no_proxy=f"localhost,127.0.0.1,{os.environ.get('no_proxy', '')}",
        )
        return cluster

    return create


@pytest.fixture
def pair(new_cluster: Callable[..., Cluster]) -> Pair:
    return start_pair(new_cluster("entry", "provider"))


@pytest.fixture
def database(pair: Pair, stack: ExitStack) -> int:
    """The port of a listener for the TCP service db, which the workload app may call."""
    return pair.offer("db", serve_tcp(stack))


@pytest.fixture
def pool(stack: ExitStack) -> ThreadPoolExecutor:
    """For calls that run beside the test, whose end does not wait for them."""
    executor = ThreadPoolExecutor(16)
    stack.callback(executor.shutdown, wait=False)
    return executor


@pytest.fixture
def network(binaries: Path, stack: ExitStack) -> None:
    """A folder, users and a bridge for hosts. Needs root, and `namespaces`."""
    if namespaces.is_inside():
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="p2p-", ignore_cleanup_errors=True))
        os.chmod(folder, 0o755)
        stack.enter_context(chdir(folder))
        prepare_hosts(binaries)


@pytest.fixture
def hosts(network: None, stack: ExitStack) -> Callable[..., list[Host]]:
    """Sets up a cluster of hosts, the first a coordinator. Keywords are settings."""

    def create(*names: str, **settings: object) -> list[Host]:
        assert namespaces.is_inside(), "a fixture also runs outside the namespaces, so only a test may create hosts"
        created = [Host(name, number) for number, name in enumerate(names, 1)]
        for host in created:
            stack.callback(host.power_off)
            if host is created[0]:
                host.init()
            else:
                host.run(host.join_command(created[0]))
            host.configure(**settings)
            host.start_node()
        return created

    return create


@pytest.fixture
def add_host(network: None, stack: ExitStack) -> Callable[..., Host]:
    """Adds one host, which joins at `coordinator`, or starts a cluster without one."""
    hosts: list[Host] = []

    def add(name: str, coordinator: Host | None = None, role: str = "worker") -> Host:
        host = Host(name, len(hosts) + 1)
        hosts.append(host)
        stack.callback(host.power_off)
        (host.folder / "passphrase").write_text("correct horse battery staple")
        how = f"join {create_token(coordinator, f'--role {role} --node {name}')}" if coordinator else "init"
        host.run(f"p2pctl {how} --node {name} --advertise {host.address}")
        host.start_node()
        wait_for(lambda: all(name in host.members() for host in hosts if "node" in host.processes), f"{name} is known")
        return host

    return add


@pytest.fixture
def prometheus() -> None:
    """As a fixture, it also runs before a test enters its namespaces, from which no registry can be reached."""
    servers.install_prometheus()


@pytest.fixture
def postgresql() -> None:
    """A fixture for the same reason as `prometheus`."""
    servers.install_postgresql()


@pytest.fixture
def script(capfd: pytest.CaptureFixture[str]) -> Callable[..., None]:
    """Runs a program of scripts/, which must succeed. A failure quotes its last lines, which give the verdict."""

    def run(name: str, *arguments: str | Path) -> None:
        code = subprocess.call([Path(ROOT, "scripts", name), *arguments], cwd=ROOT, stdin=subprocess.DEVNULL)
        if code != 0:
            output, errors = capfd.readouterr()
            print(output, errors, sep="")
            verdict = [*output.splitlines()[-VERDICT_LINES:], *errors.splitlines()[-VERDICT_LINES:]]
            pytest.fail("\n".join([f"{name} exited with {code}:", *verdict]), pytrace=False)

    return run
