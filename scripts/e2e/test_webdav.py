"""litmus, the WebDAV test suite, judges Apache's mod_dav."""

import os
import re
from pathlib import Path

import pytest

from harness import servers
from harness.process import free_ports, run

SITE = """DocumentRoot files
DavLockDB locks
<Location />
  Dav On
</Location>
"""


@pytest.mark.release
def test_litmus_judges_a_webdav_server_as_it_does_directly(pair):
    usr = servers.unpack_with_dependencies("litmus")
    os.environ.update(TESTROOT=f"{usr}/libexec/litmus", HTDOCS=f"{usr}/share/litmus/htdocs")
    port = free_ports(1)[0]
    Path("files").mkdir()
    servers.start_apache(pair.cluster, port, ["dav", "dav_fs"], SITE)

    def warnings(target):
        report = run(usr / "bin/litmus", "--keep-going", f"http://127.0.0.1:{target}/")
        assert sum(map(int, re.findall(r"(\d+) passed, 0 failed", report))) == 104, report
        return dict(re.findall(r"(\w+)\.* WARNING: (.*)", report))

    direct = warnings(port)
    through_nodes = warnings(pair.offer("dav", port, "http"))
    # Apache refuses a target with a fragment, but nodes drop the fragment (docs/design/http.md).
    through_nodes.pop("delete_fragment", None)
    assert through_nodes == direct
