"""The interoperability client and server of grpc-go."""

import tempfile
from pathlib import Path

import pytest

from harness import servers
from harness.process import free_ports, run

VERSION = "1.33.3"
PROGRAMS = servers.TOOLS / f"grpc-go-{VERSION}"
# The others need Google's credentials or a balancer in the client.
CASES = [
    "empty_unary",
    "large_unary",
    "client_streaming",
    "server_streaming",
    "ping_pong",
    "empty_stream",
    "timeout_on_sleeping_server",
    "cancel_after_begin",
    "cancel_after_first_response",
    "status_code_and_message",
    "special_status_message",
    "custom_metadata",
    "unimplemented_method",
    "unimplemented_service",
]


def build(work):
    """Only Debian's source package has the two programs."""
    go = servers.install_grpc_go(work)
    # Few machines list source packages, so apt gets lists of its own, from the same mirror.
    archives = ["apt-get", "indextargets", "--format=deb-src $(REPO_URI) $(RELEASE) main", "Origin: Debian"]
    (work / "sources.list").write_text(run(*archives, "Codename: bookworm").splitlines()[0])
    (work / "lists").mkdir()
    folders = [
        f"Etc::SourceList={work}/sources.list",
        "Etc::SourceParts=-",
        f"State::Lists={work}/lists",
        f"Cache={work}",
    ]
    apt = ["apt-get", "-q", *(f"-oDir::{folder}" for folder in folders)]
    run(*apt, "update")
    run(*apt, "source", "--download-only", "golang-google-grpc", cwd=work)
    (archive,) = work.glob(f"*_{VERSION}.orig.tar.*")
    source = work / "src/google.golang.org/grpc"
    source.mkdir(parents=True)
    run("tar", "-xf", archive, "--strip-components=1", "-C", source)
    run(go, "build", "-o", f"{PROGRAMS}/", "./interop/client", "./interop/server", cwd=source)


@pytest.mark.heavy
def test_grpc_interop_cases_pass_as_they_do_directly(pair):
    if not all((PROGRAMS / program).exists() for program in ("client", "server")):
        with tempfile.TemporaryDirectory() as work:
            build(Path(work))
    port = free_ports(1)[0]
    pair.cluster.run("interop", [PROGRAMS / "server", f"--port={port}"]).await_port(port)
    for target in port, pair.offer("grpc.testing.*", port, "grpc"):
        for case in CASES:
            run(PROGRAMS / "client", "--server_host=127.0.0.1", f"--server_port={target}", f"--test_case={case}")
