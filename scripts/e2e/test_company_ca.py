"""A cluster below an intermediate certificate of a company's CA."""

import json
from pathlib import Path

import pytest

from harness.process import ROOT, run, wait_for

from .support.by_hand import start_in_folder


def as_admin(folder: Path, address: str, *arguments: str) -> str:
    identity = ["--ca=certs/ca_cert.pem", "--cert=certs/admin_cert.pem", "--key=certs/admin_key.pem"]
    return run("p2pctl", "--endpoint", address, *identity, *arguments, cwd=folder)


@pytest.fixture
def cluster(new_cluster):
    return new_cluster("unused", rate_limit_enabled=False)


@pytest.mark.smoke
def test_an_intermediate_of_openssl_enrols_renews_and_signs_tokens(cluster):
    folder = Path(cluster.directory, "company")
    (folder / "certs").mkdir(parents=True)
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -addext keyUsage=keyCertSign -subj"
    root = f"{new} /DC=com/DC=example/CN=Root -keyout root.key -out root.pem"
    issuer = (
        f"{new} /DC=com/DC=example/CN=P2P -keyout certs/ca_key.pem -out certs/ca_cert.pem -CA root.pem -CAkey root.key"
    )
    run("sh", "-c", f"({root} && {issuer} && p2pctl certs generate --days 7) 2>&1", cwd=folder)
    _, seed = start_in_folder(cluster, folder, f"{ROOT}/config/coordinator.yaml", "enrolled_certificate_ttl=10s")
    (folder / "token").write_text(as_admin(folder, seed, "cluster", "join-token", "create", "--node=new"))
    (folder / "new.yaml").write_text("node_id: new\njoin_token_file: token\nssl_cert_file: new/cert.pem\n")
    _, joined = start_in_folder(cluster, folder, "new.yaml", "ssl_key_file=new/key.pem")
    first = (folder / "new/cert.pem").read_text()
    wait_for(lambda: (folder / "new/cert.pem").read_text() != first, "a renewal", 30, 0.2)
    token = as_admin(folder, seed, "token", "issue", "--subject", "curl", "--scope", "p2p.v1.ClusterService/*")
    for address in seed, joined:
        curl = [
            "curl",
            "-sS",
            "--fail",
            "--noproxy",
            "*",
            "--cacert",
            "root.pem",
            "-H",
            f"authorization: Bearer {token}",
        ]
        nodes = json.loads(run(*curl, f"https://{address}/cluster/nodes", cwd=folder))
        assert len(nodes["items"]) == 2, "members"
