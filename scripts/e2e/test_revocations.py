"""Removing a person or an admin takes one command, which reports what it could not do."""

import re
import subprocess

import pytest

LIST_NODES = "p2p.v1.ClusterService/ListNodes"


def as_admin(cluster, node, admin, line):
    command = ["p2pctl", "--endpoint", node.address, *cluster.tls_arguments(admin), *line.split()]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def status(node, token):
    return node.get("/cluster/nodes", token)[0]


@pytest.mark.smoke
def test_a_misspelt_subject_exits_with_6_and_names_the_similar_one(pair):
    token = pair.cluster.p2pctl("token", "issue", "--subject=dana", f"--scope={LIST_NODES}")
    misspelt = pair.cluster.attempt("token", "revoke", "--subject=Dana")
    assert misspelt.returncode == 6 and "p2pctl token revoke --subject dana" in misspelt.stderr
    assert "Dana" in pair.cluster.p2pctl("token", "revocations")
    assert "enforced on" in pair.cluster.p2pctl("token", "revoke", "--subject=unheard-of")
    pair.cluster.p2pctl("token", "revoke", "--subject=dana")
    assert status(pair.entry, token) == 401


def test_an_admin_is_revoked_with_her_tokens_and_a_namesake_is_not(new_cluster):
    cluster = new_cluster("c")
    node = cluster.start("c").await_ready()

    def issue_as_ann():
        cluster.p2pctl("certs", "issue", "--admin=ann", "--out=certs", "--force")
        line = f"token issue --subject laptop --scope {LIST_NODES} --scope p2p.v1.AuthService/IssueToken"
        return as_admin(cluster, node, "ann", line).stdout.strip()

    def join_token_states():
        return re.findall(r"valid|revoked", cluster.p2pctl("cluster", "join-token", "list").lower())

    parent = issue_as_ann()
    child = cluster.p2pctl(f"--token={parent}", "token", "issue", "--subject=job", "--ttl=2h", f"--scope={LIST_NODES}")
    assert as_admin(cluster, node, "ann", "cluster join-token create --node spare").returncode == 0
    misspelt = cluster.attempt("certs", "revoke", "--admin=anne")
    assert misspelt.returncode == 6 and "p2pctl certs revoke --admin ann`" in misspelt.stderr

    wrong_command = cluster.attempt("token", "revoke", "--subject=ann")
    assert wrong_command.returncode == 6 and "p2pctl certs revoke --admin ann`" in wrong_command.stderr

    assert "stay valid" in cluster.p2pctl("certs", "revoke", "--admin=ann", "--keep-tokens")
    assert [status(node, parent), status(node, child)] == [200, 200]
    assert "revoked" not in join_token_states()

    assert "for laptop" in cluster.p2pctl("certs", "revoke", "--admin=ann")
    assert [status(node, parent), status(node, child)] == [401, 401]
    assert "revoked" in join_token_states()
    assert status(node, issue_as_ann()) == 200
