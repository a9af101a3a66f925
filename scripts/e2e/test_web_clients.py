"""Calls a stock grpcio server through two nodes, with web clients that others wrote.

curl          JSON, under a public RSA certificate
buf curl      Connect, gRPC-Web and gRPC, in every streaming kind
connect-web   in headless Chromium, from an allowed origin and from another
"""

import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from harness import released
from harness.browser import Browser
from harness.process import ROOT, free_ports, run, wait_for
from harness.servers import install_from_npm

LIB = Path(ROOT, "scripts/lib")
SAMPLES = Path(ROOT, "scripts/samples")
TOOLS = released.TARGET / "interop/web"
NPM = [
    "@bufbuild/buf@1.76.0",
    "@bufbuild/protobuf@2.17.0",
    "@connectrpc/connect@2.4.2",
    "@connectrpc/connect-web@2.4.2",
    "esbuild@0.28.2",
]
BUF = TOOLS / "node_modules/.bin/buf"


def test_curl_calls_with_json_under_a_public_certificate(stock):
    url, token, _, _ = stock
    curl = ["curl", "-sS", "--cacert", "fullchain.pem", "-H", f"authorization: Bearer {token}", "--compressed"]
    name = "tea" * 1000
    for version in "--http1.1", "--http2":
        call = [*curl, version, "-w", " %{http_code}", f"{url}/shop.Stock/Get", "--json"]
        body, status = run(*call, json.dumps({"name": name})).split()
        assert (json.loads(body)["name"] == name, status) == (True, "200"), f"curl {version}"
        assert run(*call, "{}") == '{"code":"invalid_argument","message":"which item?"} 400', f"curl {version}"


@pytest.mark.smoke
def test_buf_curl_calls_by_each_protocol_and_streaming_kind(stock):
    url, token, _, _ = stock

    def call(protocol: str, method: str, data: str, *more: str | Path) -> tuple[list[Any], str]:
        options = [f"--protocol={protocol}", "--cacert=fullchain.pem", f"--header=authorization: Bearer {token}", *more]
        command: list[str | Path] = [BUF, "curl", *options, f"--data={data}", f"{url}/shop.Stock/{method}"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        return json.loads("[" + done.stdout.replace("}\n{", "},{") + "]"), done.stderr

    schema, item = f"--schema={LIB}/stock.proto", '{"name": "tea", "amount": 2}'
    for protocol in "connect", "grpcweb", "grpc":
        for method, data, responses in [
            ("Get", item, [{"name": "tea"}]),
            ("Watch", item, [{}, {"amount": 1}]),
            ("Count", item * 2, [{"amount": 4}]),
            ("Trade", item * 2, [{"amount": 3}] * 2),
        ]:
            assert call(protocol, method, data, schema) == (responses, ""), f"buf curl, {protocol}, {method}"
        assert call(protocol, "Get", item, "--reflect-header=*") == ([{"name": "tea"}], ""), (
            f"buf curl, {protocol}, by reflection"
        )
        error = json.loads(call(protocol, "Get", "{}", schema)[1])
        assert error == {"code": "invalid_argument", "message": "which item?"}, f"buf curl, {protocol}, an error"


def test_connect_web_calls_only_from_an_allowed_origin(stock):
    url, token, page_port, server = stock
    descriptors = json.loads(run(BUF, "build", LIB / "stock.proto", "--as-file-descriptor-set", "-o", "-#format=json"))
    wanted = {
        "name": "tea & ☕",
        "provider": "provider",
        "refusal": "InvalidArgument: which item?",
        "anonymous": "Unauthenticated",
        "amounts": [0, 1, 2],
    }
    transports = [
        ("connect", {}),
        ("connect", {"useBinaryFormat": True}),
        ("connect", {"useHttpGet": True}),
        ("connect", {"useHttpGet": True, "useBinaryFormat": True}),
        ("grpc-web", {}),
        ("grpc-web", {"useBinaryFormat": False}),
    ]
    with Browser("--no-proxy-server") as browser:
        shop = partial(browser.run, "return shop(...arguments).catch((error) => error.rawMessage)", descriptors)
        browser.open(f"http://127.0.0.1:{page_port}/")
        for number, (protocol, options) in enumerate(transports, 1):
            description = f"Chromium, {protocol} {json.dumps(options)}"
            assert shop(protocol, options | {"baseUrl": url}, token) == wanted, description
            server.await_output("a watch has ended", number)
        browser.open(f"http://localhost:{page_port}/")
        assert shop("connect", {"baseUrl": url}, token) == "Failed to fetch", "an origin that is not allowed"


@pytest.fixture
def stock(new_cluster):
    install_from_npm(TOOLS, NPM)
    page_port, service_port = free_ports(2)
    cluster = new_cluster("entry", "provider")
    os.environ.update(PYTHONPATH=".", BUF_CACHE_DIR=cluster.directory)
    released.protoc(f"-I{LIB}", "--python_out=.", "--grpc_python_out=.", "stock.proto")
    server = cluster.run("server", [sys.executable, SAMPLES / "stock_server.py", str(service_port), "reflection"])
    esbuild = [TOOLS / "node_modules/.bin/esbuild", "--bundle", "--log-level=warning"]
    run(*map(str, esbuild), SAMPLES / "web_page.mjs", "--outfile=page/page.js")
    Path("page/index.html").write_text('<meta charset="utf-8"><script src="page.js"></script>')
    cluster.run("page", [sys.executable, "-m", "http.server", "-b", "127.0.0.1", "-d", "page", str(page_port)])
    issue = "req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost"
    run("sh", "-c", f"openssl {issue} -keyout privkey.pem -out fullchain.pem 2>&1")

    cluster.settings = {
        "cors_allowed_origins": [f"http://127.0.0.1:{page_port}"],
        "public_cert_file": "fullchain.pem",
        "public_key_file": "privkey.pem",
    }
    entry = cluster.start("entry").await_ready()
    server.await_output("ready")
    cluster.settings = {"services": [{"name": "shop.Stock", "upstream": f"http://127.0.0.1:{service_port}"}]}
    cluster.start("provider")
    wait_for(lambda: '"serving"' in cluster.p2pctl("services", "list", "-o", "json"), "the service", interval=0.5)
    # By the public name, under which p2pctl still gets the cluster's certificate.
    token = cluster.p2pctl("token", "issue", "--subject=web", "--scope=shop.*", at=f"localhost:{entry.port}")
    return f"https://localhost:{entry.port}", token, page_port, server
