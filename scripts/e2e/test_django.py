"""Django's admin site: nginx, two nodes, gunicorn, the same nodes in reverse, and PostgreSQL with TLS."""

import os
import re
from pathlib import Path

import pytest

from harness import released, servers
from harness.process import free_ports, run

PACKAGES = ["Django==5.2.20", "gunicorn==27.0.1", "psycopg[binary]==3.3.11"]
SETTINGS = """
DEBUG = False
ALLOWED_HOSTS = ["shop.example"]
DATABASES = {"default": {
    "ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop",
    "HOST": "127.0.0.1", "PORT": %d, "OPTIONS": {"sslmode": "require"},
}}
"""
SITE = """listen 127.0.0.1:%d ssl;
ssl_certificate shop.example.crt;
ssl_certificate_key shop.example.key;
location / {
  proxy_pass http://127.0.0.1:%d;
  proxy_http_version 1.1;
  proxy_set_header Host $http_host;
  proxy_set_header X-Forwarded-Proto $scheme;
  proxy_set_header Connection "";
}
"""


def start_django(cluster, port, database):
    python = released.install_from_pypi(servers.TOOLS / "django", *PACKAGES) / "python"
    run(python, "-m", "django", "startproject", "shop", ".")
    with open("shop/settings.py", "a") as settings:
        settings.write(SETTINGS % database)
    run(python, "manage.py", "migrate")
    os.environ["DJANGO_SUPERUSER_PASSWORD"] = "green-tea"
    run(python, "manage.py", "createsuperuser", "--noinput", "--username=ada", "--email=ada@shop.example")
    options = [f"--bind=127.0.0.1:{port}", "--no-control-socket"]
    return cluster.run("gunicorn", [python, "-m", "gunicorn", *options, "shop.wsgi"])


@pytest.mark.heavy
@pytest.mark.parametrize("way", ["direct", "nodes"])
def test_django_behind_nginx_checks_csrf_logs_in_and_writes(pair, stack, way):
    database = servers.start_postgresql(pair.cluster, stack, tls=True)
    port, plain, secure = free_ports(3)
    gunicorn = start_django(
        pair.cluster, port, pair.reversed().offer("db.shop", database) if way == "nodes" else database
    )
    # A kill would leave its worker behind.
    stack.callback(gunicorn.stop)
    gunicorn.await_port(port)
    upstream = port
    if way == "nodes":
        pair.offer("shop", port, "http")
        upstream = pair.listen("shop", "--host=shop.example")
    servers.self_sign(Path("shop.example"))
    servers.start_nginx(pair.cluster, plain, SITE % (secure, upstream))
    origin = f"https://shop.example:{secure}"

    def visit(path, **form):
        """Returns the status, and where it redirects to."""
        curl = ["curl", "-sS", "-m30", "--noproxy", "*", "--resolve", f"shop.example:{secure}:127.0.0.1"]
        curl += ["--cacert", "shop.example.crt", "-bcookies", "-ccookies", "-opage", "-w%{http_code} %{redirect_url}"]
        if form:
            curl += [f"-HOrigin: {origin}", "-HSec-Fetch-Site: same-origin"]
            curl += [f"-d{name}={value}" for name, value in form.items()]
        return run(*curl, origin + path)

    def submit(path, **form):
        assert visit(path) == "200"
        token = re.search(r'name="csrfmiddlewaretoken" value="(\w+)"', Path("page").read_text())[1]
        return visit(path, csrfmiddlewaretoken=token, **form)

    login = "/admin/login/?next=/admin/"
    assert visit("/admin/") == f"302 {origin}{login}"
    assert visit(login, username="ada", password="green-tea") == "403"
    assert "CSRF verification failed" in Path("page").read_text(), "the refusal is Django's"
    assert submit(login, username="ada", password="green-tea") == f"302 {origin}/admin/"
    assert submit("/admin/auth/group/add/", name="buyers") == f"302 {origin}/admin/auth/group/"
    url = f"postgresql://shop@127.0.0.1:{database}/postgres"
    assert run("psql", "-XAtc", "select name from auth_group", url) == "buyers"
