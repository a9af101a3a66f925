#!/usr/bin/env python3
"""Has the binaries of the latest release write its fixtures in node/tests/released and p2pctl/tests/released.

Three nodes are killed during a rotation of the CA: c1 holds the root, c2 joined as a coordinator, w1 as a worker.
They run in namespaces of their own (unshare, ip), so that no name, address or path of this host gets into a file.
The keys in the fixtures protect nothing.
"""

import argparse
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from harness import namespaces, released
from harness.process import ROOT, Process, main_with, run, wait_for

NODE = Path(ROOT, "node/tests/released", released.COMMIT)
CLI = Path(ROOT, "p2pctl/tests/released", released.COMMIT)
# Uses every key of the format. The listeners' ports lie outside the default range, so that no test binds them.
POLICY = """\
mode: enforce
default: deny
workloads:
  orders: {nodes: ["w*"], user: 1234}
  reports: {nodes: ["w*"]}
  compose: {nodes: ["w*"], interface: br-shop}
access:
  - methods: ["shop.Orders/*"]
    allow: ["workload:orders", admin, alice]
    via: ["w*"]
  - methods: ["shop.Prices/Get"]
    allow: [anonymous]
  - methods: ["shop-api/GET"]
    allow: ["workload:reports", alice, "others:default"]
providers:
  - {services: ["shop.*", "db.*", shop-api, shop-files, shop-web], nodes: ["w*"]}
routes:
  - methods: ["shop.Orders/*"]
    split: [{labels: {tier: gold}, weight: 95}, {labels: {tier: green}, weight: 5}]
    timeout: 2s
    idempotent: true
    hash_on: x-user-id
  - methods: ["shop-api/GET"]
    queue_timeout: 5s
    long_poll: true
listeners:
  - {service: db.orders, listen: 25432, nodes: ["w*"]}
  - {service: shop-api, protocol: http, listen: "127.0.0.2:28080", nodes: ["w*"]}
  - {namespace: staging, listen: 28000, nodes: ["w*"]}
  - {service: db.cache, by_name: true, listen: 28001, nodes: ["w*"]}
  - service: shop-web
    protocol: http
    by_name: true
    listen: 28001
    hosts: [shop.example]
    allowed_origins: ["https://admin.example"]
    nodes: ["w*"]
  - {service: db.search, listen: 29200, nodes: ["w*"]}
tests:
  - {from: "workload:orders", method: shop.Orders/Get, expect: allow}
  - {node: c1, provides: shop.Orders, expect: deny}
"""
# Another program has the port of the last listener.
TAKEN_PORT = 29200
DATABASE_SCHEMES = "postgres", "mysql", "redis", "memcached", "amqp"
PORTS = {"c1": 8001, "c2": 8002, "w1": 8003}
RIGHTS = {"view": "--view", "deploy": "--deploy shop-api", "policy": "--policy"}


def p2pctl(line: str, node: str | None = None) -> str:
    return run("p2pctl", *line.split(), *(["--endpoint", f"unix:/srv/{node}.sock"] if node else []))


def http(node: str, path: str, *options: str) -> str:
    return run("curl", "-fsS", "--unix-socket", f"/srv/{node}.sock", f"http://localhost{path}", *options)


def exchange(node: str, method: str, **params: object) -> dict[str, Any]:
    request = {"method": f"p2p.v1.{method}", "params": params}
    response = http(node, "/rpc", "--json", json.dumps({"jsonrpc": "2.0", "id": 1, **request}))
    return {**request, "result": json.loads(response)["result"]}


def start(name: str, *arguments: str) -> Process:
    Path(name).mkdir(exist_ok=True)
    settings = {
        "node_id": name,
        "coordinator_mode": str(name.startswith("c")).lower(),
        "bind_address": "127.0.0.1",
        "port": PORTS.get(name, 0),
        "listen_socket": f"/srv/{name}.sock",
        "ssl_cert_file": f"{name}_cert.pem",
        "ssl_key_file": f"{name}_key.pem",
        "state_directory": "state",
        "state_autosave_interval": "1h",
        "rate_limit_enabled": "false",
        "policy_listener_ports": '["20000-29999"]',
    }
    write_lines(Path(name, "node.yaml"), (f"{key}: {value}" for key, value in settings.items()))
    command = ["env", "-C", name, "p2p-node", "--config", "node.yaml"]
    node = Process(name, [*command, *arguments], f"{name}.log")
    wait_for(lambda: node.alive() and Path(f"{name}.sock").exists(), f"{name} listens")
    return node


def converge(revocations: int) -> None:
    def knows_all(node: str) -> bool:
        return (
            http(node, "/cluster/nodes").count('"state":"alive"') == len(PORTS)
            and len(json.loads(http(node, "/.well-known/jwks.json"))["keys"]) == 2
            and len(json.loads(p2pctl(f"token revocations -o json --endpoint 127.0.0.1:{PORTS[node]}"))["items"])
            == revocations
        )

    wait_for(lambda: all(map(knows_all, PORTS)), "the nodes agree")


def register_services() -> None:
    for name in "Orders", "Prices", "Stock":
        proto = f'syntax = "proto3"; package shop; message M {{}} service {name} {{ rpc Get(M) returns (M); }}'
        Path(f"{name}.proto").write_text(proto)
        released.protoc("-I.", "-oshop.binpb", f"{name}.proto")
        upstream = "https://127.0.0.1:8004 --tls-ca c1/ca_cert.pem" if name == "Stock" else "http://127.0.0.1:8004"
        options = "--descriptors shop.binpb --health-interval 7s --max-concurrent 9 --lease 2d --label tier=gold"
        p2pctl(f"services register shop.{name} --upstream {upstream} {options}", "w1")
    options = "--instance green --no-reflection --health none --call-timeout 3s --stream-idle-timeout 0"
    for name in "shop.Orders", "shop.v2.*":
        p2pctl(f"services register {name} --upstream unix:/srv/shop.sock {options} --label tier=green", "w1")
    tls = "--tls-ca c1/ca_cert.pem --tls-cert c1/admin_cert.pem --tls-key c1/admin_key.pem"
    for registration in (
        "shop.Orders --namespace staging --upstream http://127.0.0.1:8005 --no-reflection",
        f"shop.Search --upstream https://127.0.0.1:8006 --no-reflection {tls}",
        "db.cache --upstream tcp://127.0.0.1:6379",
        "db.orders --upstream tcp://127.0.0.1:5432 --health-url http://127.0.0.1:8008/primary",
        f"db.standby --upstream tcp://127.0.0.1:5434 --health-url https://127.0.0.1:8009/replica {tls}",
        "db.read-only --upstream tcp://127.0.0.1:5433 --health-url http://127.0.0.1:8010/ --standby",
        "shop-api --protocol http --upstream http://127.0.0.1:8080 --health-url /healthz",
        "shop-files --protocol http --upstream unix:/srv/files.sock --share-connections --no-check-bodies",
        "shop-web --protocol http --upstream http://127.0.0.1:8081 --health-url /up --health-timeout 4s"
        " --health-host shop.example",
        "db.search --upstream tcp://127.0.0.1:9200 --health-url http://127.0.0.1:9201/ready --no-fence",
        "db.local --upstream tcp://127.0.0.1:5435 --source-address 127.0.0.1",
        *(f"db.{scheme} --upstream {scheme}://127.0.0.1" for scheme in DATABASE_SCHEMES),
    ):
        p2pctl(f"services register {registration}", "w1")
    register_services_with_one_schema()
    p2pctl("services drain shop.Prices", "w1")
    p2pctl("services disable shop.Stock --yes", "w1")


def register_services_with_one_schema() -> None:
    """The schema is large enough to be stored only once."""
    services = "service Invoices { rpc Get(M) returns (M); } service Refunds { rpc Get(M) returns (M); }"
    padding = "".join(f"message {'Padding' * 70}{number} {{}}" for number in range(100))
    Path("billing.proto").write_text(f'syntax = "proto3"; package shop; message M {{}} {services} {padding}')
    released.protoc("-I.", "-obilling.binpb", "billing.proto")
    for name in "Invoices", "Refunds":
        p2pctl(f"services register shop.{name} --upstream http://127.0.0.1:8007 --descriptors billing.binpb", "w1")


def apply_policies() -> None:
    Path("policy.yaml").write_text("default: allow\n")
    p2pctl("policy apply policy.yaml", "c1")
    Path("policy.yaml").write_text(POLICY)
    with socket.create_server(("127.0.0.1", TAKEN_PORT)):
        # Exits with 6 because of that port.
        subprocess.run(["p2pctl", "policy", "apply", "policy.yaml", "--endpoint", "unix:/srv/c1.sock"], check=False)
        wait_for(Path("w1/state/taken_ports.json").exists, "w1 finds the port taken")


def stop_during_a_deploy(worker: Process) -> Process:
    """Keeps the file in which a graceful stop saves the leases, since the next start removes them."""
    lease = {"names": ["shop-files"], "id": "7"}
    for action in "RENEW", "DRAIN":
        exchange("w1", "RegistryService/Lease", action=f"LEASE_ACTION_{action}", **lease)
    worker.stop()
    shutil.copy("w1/state/service_state.json", NODE / "service_state_with_lease.json")
    worker = start("w1")
    exchange("w1", "RegistryService/Lease", action="LEASE_ACTION_RELEASE", **lease)
    return worker


def forget_a_host() -> None:
    spot = start("spot", "--join", p2pctl("cluster join-token create --node spot", "c1"))
    wait_for(
        lambda: all(http(node, "/cluster/nodes").count('"state":"alive"') > len(PORTS) for node in PORTS), "it joins"
    )
    spot.stop(signal.SIGKILL)
    wait_for(lambda: all('"state":"down"' in http(node, "/cluster/nodes") for node in PORTS), "it is down")
    p2pctl("cluster forget spot", "c1")


def stop_a_host() -> None:
    token = p2pctl("cluster join-token create --node resting", "c1")
    resting = start("resting", "--join", token, "--set", "ephemeral=false")
    wait_for(
        lambda: all(http(node, "/cluster/nodes").count('"state":"alive"') > len(PORTS) for node in PORTS), "it joins"
    )
    resting.stop()


def write_nodes() -> None:
    p2pctl("certs generate --out c1 --cluster-id shop --node c1:coordinator")
    nodes = {"c1": start("c1")}
    services_of_w1 = "shop.*", "staging.*", "db.*", "shop-api", "shop-files", "shop-web"
    grants = " ".join(f"--allow-service {service}" for service in services_of_w1)
    # The pattern makes w1 ephemeral.
    for name, options in ("c2", "--node c2 --role coordinator"), ("w1", f"--node w* {grants}"):
        nodes[name] = start(name, "--join", p2pctl(f"cluster join-token create {options}", "c1"))
    p2pctl("cluster join-token create --node * --uses 5 --ttl 7d", "c1")
    p2pctl("cluster join-token create --node web-* --uses 100 --ttl 30d --allow-service shop-api", "c1")
    unwanted = json.loads(p2pctl("cluster join-token create --node unwanted -o json", "c1"))
    p2pctl(f"cluster join-token revoke {unwanted['id']}", "c1")
    issuers = {"alice": "c1", "bob": "c2", "in-snapshot": "c1", "in-journal": "c2"}
    tokens = {name: p2pctl(f"token issue --subject {name} --scope shop.*", node) for name, node in issuers.items()}
    tokens["issuer"] = p2pctl("token issue --subject issuer --scope shop.* --may-issue ci-*", "c1")
    tokens["hyphen"] = p2pctl("token issue --subject carol --scope shop-api/*", "c1")
    with_rights = {right: p2pctl(f"token issue --subject {right} {flags}", "c1") for right, flags in RIGHTS.items()}
    (NODE / "rights.json").write_text(json.dumps(with_rights, indent=1) + "\n")
    tokens |= with_rights
    register_services()
    apply_policies()

    p2pctl(f"token revoke --token {tokens['in-snapshot']}", "c1")
    p2pctl("cluster evict stolen-1 --unknown --yes", "c1")
    p2pctl("certs revoke --admin ann", "c1")
    forget_a_host()
    stop_a_host()
    converge(3)
    nodes["w1"] = stop_during_a_deploy(nodes["w1"])
    converge(3)
    # A clean stop saves the members and merges the journal. Later revocations are only in the journal.
    for name in PORTS:
        nodes[name].stop()
        nodes[name] = start(name)
        converge(3)
    p2pctl("token revoke --subject in-journal", "c2")
    p2pctl("cluster evict stolen-2 --unknown --yes", "c1")
    p2pctl("certs revoke --admin ben", "c1")
    converge(6)

    # The local socket of a worker has no admin rights.
    responses = {name: [exchange(name, "AuthService/ListRevocations")] if name != "w1" else [] for name in PORTS}
    for name in PORTS:
        responses[name] += [exchange(name, "AuthService/VerifyToken", token=token) for token in tokens.values()]
    for name in "c1", "c2":
        policy = exchange(name, "PolicyService/GetPolicy")
        # Only what was stored, without the count of nodes that enforce it.
        policy["result"] = {key: policy["result"][key] for key in ("version", "document", "appliedBy", "appliedAt")}
        responses[name] += [policy, exchange(name, "PolicyService/GetPolicyHistory")]
    responses["c1"].append(exchange("c1", "EnrollmentService/ListJoinTokens"))
    services = exchange("w1", "RegistryService/ListServices")
    # Only what was stored; health and leases start afresh.
    stored = "url", "configured", "registeredBy", "state", "health", "maxConcurrent", "instance"
    services["result"]["services"] = [
        {
            "name": service["name"],
            "protocol": service["protocol"],
            "upstreams": [{key: upstream[key] for key in stored} for upstream in service["upstreams"]],
        }
        for service in services["result"]["services"]
    ]
    responses["w1"].append(services)
    write_lines(NODE / "metrics.txt", re.findall(r"^# TYPE (.*)", http("w1", "/metrics"), re.MULTILINE))
    paths = json.loads(http("w1", "/openapi.json"))["paths"]
    write_lines(NODE / "routes.txt", (f"{method} {path}" for path in paths for method in paths[path]))

    write_backups()
    # The rotation waits for the absent worker.
    nodes["w1"].stop(signal.SIGKILL)
    p2pctl("ca rotate --no-wait --yes", "c1")
    wait_for(lambda: "c2" not in p2pctl("ca rotate --no-wait --yes -o json", "c1"), "c2 trusts the new root")
    for name, node in nodes.items():
        node.stop(signal.SIGKILL)
        shutil.copytree(name, NODE / name, ignore=shutil.ignore_patterns("admin_*", "lock", "node.yaml"))
        (NODE / name / "responses.json").write_text(json.dumps(responses[name], indent=1) + "\n")
    write_lines(NODE / "written_at.txt", [str(int(time.time()) + 1)])


def write_backups() -> None:
    write_lines(CLI / "passphrase", ["correct horse battery"])
    shutil.copy(CLI / "passphrase", ".")
    for name, kind in ("c1", "root"), ("c2", "intermediate"):
        p2pctl(f"ca backup --ca-dir {name} --out {kind}.backup --passphrase-file passphrase")
        shutil.copy(f"{kind}.backup", CLI)
        (CLI / kind).mkdir()
        for file in Path(name).glob("ca_*"):
            shutil.copy(file, CLI / kind)


def verbs(verb: str = "") -> Iterator[str]:
    """Yields a line with the flags of `verb`, and of each verb below it."""
    text = p2pctl(f"{verb} --help")
    yield f"{verb}: {' '.join(flags(text))}"
    commands = text.partition("Usage:")[2].partition("\nOptions:")[0]
    for name in re.findall(r"^  (?!help )([a-z-]+)  ", commands, re.MULTILINE):
        yield from verbs(f"{verb} {name}".strip())


def flags(text: str) -> list[str]:
    return [flag for pair in re.findall(r"^  (?:(-\w), |    )(--[\w-]+)", text, re.MULTILINE) for flag in pair if flag]


def write_lines(path: Path, lines: Iterable[str]) -> None:
    path.write_text("".join(f"{line}\n" for line in lines))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--released", type=Path, metavar="DIR", help="released binaries (default: build them from git)")
    parser.add_argument("--unshared", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    released.enter_grpc_environment()
    folder = released.binaries(arguments.released)
    if not arguments.unshared:
        run(*namespaces.isolate(sys.executable, __file__, "--released", folder, "--unshared", released.source()))
        return
    socket.sethostname("example")
    run("mount", "-t", "tmpfs", "tmpfs", "/srv")
    os.chdir("/srv")
    os.environ.update(PATH=f"{folder}:{os.environ['PATH']}", XDG_CONFIG_HOME="/srv")
    for fixtures in NODE, CLI:
        shutil.rmtree(fixtures, ignore_errors=True)
        fixtures.mkdir(parents=True)

    write_nodes()
    run("install", "-D", folder / "p2p-node", "host/usr/local/bin/p2p-node")
    Path("host/etc").mkdir()
    write_lines(Path("host/etc/passwd"), ["p2p:x:0:0::/:/bin/false"])
    write_lines(Path("host/etc/group"), ["p2p:x:0:"])
    p2pctl("init --root /srv/host --cluster-id office --node c1")
    shutil.copy("host/etc/p2p/node.yaml", CLI)
    p2pctl("certs generate --out office --cluster-id office")
    Path("dana.token").touch(0o600)
    Path("dana.token").write_text(json.loads((NODE / "rights.json").read_text())["view"])
    p2pctl("context add laptop --endpoint 127.0.0.1:8001,127.0.0.1:8002 --ca c1/ca_cert.pem --token @dana.token")
    p2pctl("context use office")
    shutil.copy("p2pctl/config.yaml", CLI / "contexts.yaml")
    write_lines(CLI / "flags.txt", verbs())
    write_lines(NODE / "flags.txt", flags(run("p2p-node", "--help")))
    keys = [key for key in json.loads(p2pctl("config show-defaults -o json"))["items"] if key["key"] != "node_id"]
    write_lines(NODE / "defaults.yaml", (f"{key['key']}: {json.dumps(key['default'])}" for key in keys))
    protos = arguments.unshared / "proto"
    released.protoc(f"-I{protos}", "--include_imports", f"-o{NODE}/protos.binpb", *sorted(protos.rglob("*.proto")))


if __name__ == "__main__":
    main_with(main)
