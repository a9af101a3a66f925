"""Java's HttpClient and PostgreSQL's JDBC driver, with their default settings."""

import shutil
from pathlib import Path

import pytest

from harness import servers
from harness.process import free_ports, run

pytestmark = pytest.mark.heavy

HERE = Path(__file__).parent


def java(*arguments):
    # Running a source file takes the compiler.
    servers.install_from_conda("openjdk=17", "javac")
    return run(Path(shutil.which("javac")).resolve().with_name("java"), *arguments).splitlines()


def test_http_client_uploads_and_downloads_as_it_does_directly(pair):
    port = free_ports(1)[0]
    Path("files").mkdir()
    servers.start_nginx(pair.cluster, port, "root files; dav_methods PUT DELETE; client_max_body_size 0;")
    wanted = [
        f"{upload}: PUT 201, GET 200 intact, DELETE 204, HEAD 404" for upload in ("sized", "chunked", "expecting")
    ]
    for target in port, pair.offer("files", port, "http"):
        assert java(HERE / "Http.java", f"http://127.0.0.1:{target}/noise") == wanted


def test_jdbc_commits_rolls_back_and_cancels_as_it_does_directly(pair, stack):
    driver = servers.unpack_with_dependencies("libpostgresql-jdbc-java") / "share/java/postgresql.jar"
    port = servers.start_postgresql(pair.cluster, stack, tls=True)
    for target in port, pair.offer("db.orders", port):
        report = java("-cp", driver, HERE / "Jdbc.java", f"jdbc:postgresql://127.0.0.1:{target}/postgres?user=shop")
        assert report == ["TLS: t", "timeout: 57014", "rows: 5000"]
