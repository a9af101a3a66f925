"""git speaks smart HTTP to git-http-backend under Apache."""

import os
from pathlib import Path

import pytest

from harness import servers
from harness.process import free_ports, run

SITE = """SetEnv GIT_PROJECT_ROOT "%s"
SetEnv GIT_HTTP_EXPORT_ALL 1
ScriptAlias / "%s/git-http-backend/"
"""


def git(*arguments):
    return run("git", "-c", "user.name=test", "-c", "user.email=test@shop.example", *arguments)


@pytest.mark.smoke
def test_git_clones_a_repository_that_it_has_pushed_in_chunks(pair):
    os.environ.update(GIT_CONFIG_GLOBAL=os.devnull, GIT_CONFIG_NOSYSTEM="1", GIT_TRACE_CURL_NO_DATA="1")
    port = free_ports(1)[0]
    servers.start_apache(pair.cluster, port, ["alias", "cgi", "env"], SITE % (Path.cwd(), git("--exec-path")))
    git("init", "-b", "main", "work")
    # git sends a pack in chunks once it exceeds 1 MiB.
    content = os.urandom(4 << 20)
    Path("work/noise").write_bytes(content)
    git("-C", "work", "add", "noise")
    git("-C", "work", "commit", "-m", "Add noise")

    for way, target in {"direct": port, "nodes": pair.offer("git", port, "http")}.items():
        git("init", "--bare", "-b", "main", f"{way}.git")
        git("-C", f"{way}.git", "config", "http.receivepack", "true")
        url, trace = f"http://127.0.0.1:{target}/{way}.git", Path(f"{way}.log").resolve()
        os.environ["GIT_TRACE_CURL"] = str(trace)
        git("-C", "work", "push", url, "main")
        assert "Send header: Transfer-Encoding: chunked" in trace.read_text(), way
        git("clone", url, way)
        assert git("-C", way, "rev-parse", "HEAD") == git("-C", "work", "rev-parse", "HEAD"), way
        assert Path(way, "noise").read_bytes() == content, way
