"""The versions, ciphers and protocols that stock clients can negotiate with a node."""

import os
import subprocess

import pytest

from harness.process import run


@pytest.fixture
def node(new_cluster):
    return new_cluster("entry", rate_limit_enabled=False).start("entry").await_ready()


@pytest.mark.smoke
def test_openssl_and_curl_negotiate_only_sound_tls(node):
    cluster = node.cluster
    ca = cluster.certificate("ca")
    client = ["openssl", "s_client", "-connect", node.address, "-CAfile", ca, "-verify_return_error"]
    for options, wanted in {
        "-tls1_2": "New, TLSv1.2",
        "-tls1_3": "New, TLSv1.3",
        # At a higher security level, openssl itself would refuse. This text is for an alert that it receives.
        "-tls1_1 -cipher DEFAULT@SECLEVEL=0": "SSL alert number",
        "-tls1_2 -cipher ECDHE-ECDSA-AES128-SHA": "alert handshake failure",
        "-alpn h2,http/1.1": "ALPN protocol: h2",
        "-alpn http/1.1": "ALPN protocol: http/1.1",
        "-verify_hostname localhost": "Verified peername: localhost",
    }.items():
        done = subprocess.run([*client, *options.split()], input=b"", capture_output=True, timeout=30)
        assert wanted.encode() in done.stdout + done.stderr, f"openssl s_client {options} prints {wanted!r}"
    curl = ["curl", "-sS", "--noproxy", "*", "--cacert", ca, "-o", os.devnull, "-w", "%{http_code} %{http_version}"]
    admin = ["--cert", cluster.certificate("admin"), "--key", cluster.key("admin")]
    for version in "1.1", "2":
        command = [*curl, f"--http{version}", f"https://{node.address}/cluster/nodes"]
        assert run(*command) == f"401 {version}", "curl without a certificate"
        assert run(*command, *admin) == f"200 {version}", "curl as the admin"
