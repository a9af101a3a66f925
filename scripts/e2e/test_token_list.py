"""`p2pctl token list` shows the tokens of all coordinators, and names a coordinator whose tokens are missing."""

import json
import signal

import pytest

from harness.process import wait_for

from .support.mesh import Mesh
from .support.tokens import issue, with_token


@pytest.mark.smoke
def test_the_list_covers_all_coordinators_and_names_one_that_is_down(new_cluster):
    cluster = new_cluster("c1", "c2:coordinator", rate_limit_enabled=False)
    mesh = Mesh(cluster)
    first, second = (mesh.start(name, {"ssl_ca_key_file": cluster.key("ca")}) for name in ("c1", "c2"))
    wait_for(lambda: list(first.states().values()) == ["alive"] * 2, "both meet")

    def listed(*flags):
        done = cluster.attempt("token", "list", "-ojson", *flags)
        document = json.loads(done.stdout)
        return done.returncode, {item["subject"]: item["state"] for item in document["items"]}, document["missing"]

    viewer = issue(cluster, "--view", "--ttl=2d", subject="dana")
    issue(cluster, "--view", "--ttl=1h", subject="job")
    for subject in "till", "gone":
        cluster.p2pctl("token", "issue", f"--subject={subject}", "--scope=shop.*", "--ttl=30d", at=second.address)
    cluster.p2pctl("token", "revoke", "--subject=gone")

    assert listed() == (0, {"dana": "valid", "gone": "revoked", "till": "valid"}, [])
    assert listed("--issued-by=admin", "--state=revoked") == (0, {"gone": "revoked"}, [])
    assert listed("--issued-by=nobody") == (0, {}, [])
    assert with_token(cluster, viewer, "token list").returncode == 4
    findings = json.loads(cluster.attempt("doctor", "-ojson", "--expires-within=3d").stdout)["items"]
    assert [item["subject"] for item in findings if item["check"] == "token_expiry"] == ["token of dana"]

    # The restarted coordinator has never seen the other one as a member.
    second.stop(signal.SIGKILL)
    first.stop(signal.SIGKILL)
    mesh.start_again("c1")
    assert listed() == (6, {"dana": "valid"}, ["c2"])
