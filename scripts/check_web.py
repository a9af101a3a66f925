#!/usr/bin/env python3
"""Calls a stock grpcio server through two nodes, with web clients that others wrote.

  curl          JSON, under a public RSA certificate
  buf curl      Connect, gRPC-Web and gRPC, in every streaming kind
  connect-web   in headless Chromium, from an allowed origin and from another

Listens on loopback only. Needs npm, curl, openssl, chromium and chromedriver.
Installs the rest in the target directory.
"""

import argparse
import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent / "lib"))
import released
from browser import Browser
from expectations import expect, has_printed
from nodes import ROOT, Cluster, Process, binaries, free_ports, main_with, wait_for
from released import run

LIB = Path(ROOT, "scripts/lib")
TOOLS = released.TARGET / "interop/web"
NPM = [
    "@bufbuild/buf@1.76.0",
    "@bufbuild/protobuf@2.17.0",
    "@connectrpc/connect@2.1.2",
    "@connectrpc/connect-web@2.1.2",
    "esbuild@0.28.2",
]
BUF = TOOLS / "node_modules/.bin/buf"


def check_curl(url: str, token: str) -> None:
    curl = ["curl", "-sS", "--cacert", "fullchain.pem", "-H", f"authorization: Bearer {token}", "--compressed"]
    name = "tea" * 1000
    for version in "--http1.1", "--http2":
        call = [*curl, version, "-w", " %{http_code}", f"{url}/shop.Stock/Get", "--json"]
        body, status = run(*call, json.dumps({"name": name})).split()
        expect((json.loads(body)["name"] == name, status), (True, "200"), f"curl {version}")
        expect(run(*call, "{}"), '{"code":"invalid_argument","message":"which item?"} 400', f"curl {version}")
    print("curl: passed", flush=True)


def check_buf(url: str, token: str) -> None:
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
            expect(call(protocol, method, data, schema), (responses, ""), f"buf curl, {protocol}, {method}")
        expect(
            call(protocol, "Get", item, "--reflect-header=*"),
            ([{"name": "tea"}], ""),
            f"buf curl, {protocol}, by reflection",
        )
        error = json.loads(call(protocol, "Get", "{}", schema)[1])
        expect(error, {"code": "invalid_argument", "message": "which item?"}, f"buf curl, {protocol}, an error")
        print(f"buf curl, {protocol}: passed", flush=True)


def check_browser(url: str, token: str, page_port: int, server: Process) -> None:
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
            what = f"Chromium, {protocol} {json.dumps(options)}"
            expect(shop(protocol, options | {"baseUrl": url}, token), wanted, what)
            wait_for(partial(has_printed, server, "a watch has ended", number), "the server sees the cancellation")
            print(f"{what}: passed", flush=True)
        browser.open(f"http://localhost:{page_port}/")
        expect(shop("connect", {"baseUrl": url}, token), "Failed to fetch", "an origin that is not allowed")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="default: build them in the release profile")
    arguments = parser.parse_args()
    released.enter_grpc_environment()
    run("npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", TOOLS, *NPM)
    page_port, service_port = free_ports(2)
    with Cluster(Path(arguments.binaries or binaries(True)).resolve(), ["entry", "provider"]) as cluster:
        os.chdir(cluster.directory)
        os.environ.update(PYTHONPATH=".", NODE_PATH=f"{TOOLS}/node_modules", XDG_CONFIG_HOME=cluster.directory)
        os.environ.update(BUF_CACHE_DIR=cluster.directory, no_proxy="localhost,127.0.0.1")
        released.protoc(f"-I{LIB}", "--python_out=.", "--grpc_python_out=.", "stock.proto")
        server = cluster.run("server", [sys.executable, LIB / "stock_server.py", str(service_port), "reflection"])
        esbuild = [TOOLS / "node_modules/.bin/esbuild", "--bundle", "--log-level=warning"]
        run(*map(str, esbuild), LIB / "web_page.mjs", "--outfile=page/page.js")
        Path("page/index.html").write_text('<meta charset="utf-8"><script src="page.js"></script>')
        cluster.run("page", [sys.executable, "-m", "http.server", "-b", "127.0.0.1", "-d", "page", str(page_port)])
        issue = "req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost"
        run("sh", "-c", f"openssl {issue} -keyout privkey.pem -out fullchain.pem 2>&1")

        cluster.settings = {
            "cors_allowed_origins": [f"http://127.0.0.1:{page_port}"],
            "public_cert_file": "fullchain.pem",
            "public_key_file": "privkey.pem",
        }
        entry = cluster.start("entry")
        wait_for(entry.ready, "the entry node is ready")
        wait_for(partial(has_printed, server, "ready"), "the server is ready")
        cluster.settings = {"services": [{"name": "shop.Stock", "upstream": f"http://127.0.0.1:{service_port}"}]}
        cluster.start("provider")
        wait_for(lambda: '"serving"' in cluster.p2pctl("services", "list", "-o", "json"), "the service", pause=0.5)
        # By the public name, under which p2pctl still gets the cluster's certificate.
        token = cluster.p2pctl("token", "issue", "--subject=web", "--scope=shop.*", at=f"localhost:{entry.port}")
        url = f"https://localhost:{entry.port}"
        check_curl(url, token)
        check_buf(url, token)
        check_browser(url, token, page_port, server)


if __name__ == "__main__":
    main_with(main)
