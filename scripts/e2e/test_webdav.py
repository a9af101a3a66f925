"""WebDAV: its test suite litmus judges Apache's mod_dav, and rclone stores files in nginx."""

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


@pytest.mark.heavy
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


@pytest.mark.heavy
def test_rclone_stores_files_that_look_like_requests(pair):
    servers.install_from_conda("rclone", "rclone")
    files = {
        "orders.http": "GET https://shop.example/orders HTTP/1.1\nAccept: */*\n",
        "big.http": "POST /orders HTTP/1.1\n\n" + "x" * 3_000_000,
        "notes.txt": "GET milk\nand bread\n",
    }
    Path("local").mkdir()
    for name, text in files.items():
        Path("local", name).write_text(text)
    port = free_ports(1)[0]
    servers.start_webdav(pair.cluster, port)
    remote = f":webdav,url='http://127.0.0.1:{pair.offer('dav', port, 'http')}':files"
    run("rclone", "--config=", "--retries=1", "--low-level-retries=1", "copy", "local", remote)
    run("rclone", "--config=", "copy", remote, "back")
    assert {file.name: file.read_text() for file in Path("back").iterdir()} == files
