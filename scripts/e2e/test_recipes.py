"""The manual's recipes work by their own commands, with the real programs that they name."""

import json
import shlex
from pathlib import Path

import pytest

from harness import servers
from harness.host import Host
from harness.process import ROOT, TIMEOUT, run, wait_for

from .support.guides import blocks, steps
from .support.on_host import doctor_checks
from .support.pooled_writer import SINGLE_USE
from .support.replicated_shop import Shop, block, sql, writes

pytestmark = pytest.mark.namespaces

WEB_SERVER = "python3 -u -m http.server --bind 127.0.0.1 --directory site 8080"
STATUS = "curl -s -o /dev/null -w '%{http_code}\\n'"
# No test backs up its CA.
NEW_CLUSTER_CHECKS = {"ca_backup"}


@pytest.fixture
def node_exporter():
    servers.install_from_debian(["prometheus-node-exporter"], ["prometheus-node-exporter"])


@pytest.fixture
def sshd():
    usr = servers.unpack_with_dependencies("openssh-server")
    return usr / "sbin/sshd"


def follow(commands, places):
    for host, line in steps(commands, places):
        host.run(shlex.join(["sh", "-c", line]))


def offer_shop_api(host):
    host.run("mkdir site")
    host.start("web", WEB_SERVER, "shop", ready="Serving HTTP")
    host.run("p2pctl services register shop-api --protocol http --upstream http://127.0.0.1:8080")


def await_no_findings(coordinator):
    wait_for(lambda: set(doctor_checks(coordinator)) <= NEW_CLUSTER_CHECKS, "doctor finds nothing", interval=1)


def start_prometheus(host, job):
    """Uses the shipped configuration, with shorter intervals."""
    for line in blocks("monitoring.md", "Set up Prometheus")[0].splitlines():
        if line.startswith("p2pctl"):
            host.run(line)
    shipped = Path(ROOT, "deploy/prometheus/local.yml").read_text()
    job = job.replace("/prometheus/targets\n", "/prometheus/targets\n        refresh_interval: 2s\n")
    configuration = shipped.replace("scrape_configs:\n", f"scrape_configs:\n{job}").replace(": 15s", ": 3s")
    configuration = configuration.replace("/usr/share/p2p-node", f"{ROOT}/deploy")
    (host.folder / "prometheus.yml").write_text(configuration)
    host.run("install -d -o prometheus data")
    line = "prometheus --config.file=prometheus.yml --storage.tsdb.path=data --web.listen-address=127.0.0.1:9090"
    host.start("prometheus", line, "prometheus", ready="Server is ready")


def await_scrapes(prometheus, hosts):
    def scraped():
        response = json.loads(prometheus.run("curl -s 127.0.0.1:9090/api/v1/query?query=node_uname_info"))
        return {series["metric"]["instance"]: series["metric"]["nodename"] for series in response["data"]["result"]}

    wanted = {host.name: host.name for host in hosts}
    wait_for(lambda: scraped() == wanted, f"Prometheus has the series of {list(wanted)}", 2 * TIMEOUT, interval=1)


def start_exporter(host):
    line = "prometheus-node-exporter --web.listen-address=127.0.0.1:9100"
    host.start("exporter", line, "prometheus", ready="Listening on")


@pytest.mark.heavy
def test_only_prometheus_scrapes_the_node_exporter_of_every_host(prometheus, node_exporter, add_host):
    [commands] = blocks("monitoring.md", "Scrape node_exporter")
    [job] = blocks("monitoring.md", "Scrape node_exporter", "yaml")
    coordinator = add_host("c-1")
    monitor = add_host("mon-1", coordinator)
    for host in coordinator, monitor:
        start_exporter(host)

    follow(commands, {"a coordinator": [coordinator], "every host": [coordinator, monitor]})
    start_prometheus(monitor, job)
    await_scrapes(monitor, [coordinator, monitor])

    late = add_host("db-1.eu", coordinator)
    start_exporter(late)
    follow(commands, {"a coordinator": [], "every host": [late]})
    await_scrapes(monitor, [coordinator, monitor, late])
    await_no_findings(coordinator)

    request = f"{STATUS} --proxy 127.0.0.1:9099 http://exporter.c-1.localhost/metrics"
    statuses = {user: monitor.run(request, user) for user in ("prometheus", "intern", "root")}
    assert statuses == {"prometheus": "200", "intern": "403", "root": "403"}


def start_sshd(host, sshd, laptop, users):
    """The laptop's `ssh -F ssh_config` can then log in as each of `users`."""
    run("sh", "-c", "mkdir -p /run/sshd; id sshd 2>&1 || useradd --system --no-log-init sshd")
    for user in users:
        # sshd denies a locked account, which one without a password is.
        run("useradd", "--no-log-init", "--password=*", "--home-dir=/", user)
    for owner in host, laptop:
        owner.run("ssh-keygen -q -t ed25519 -N '' -f key")
    options = f"-oHostKey={host.folder}/key -oAuthorizedKeysFile={laptop.folder}/key.pub -oStrictModes=no"
    host.start("sshd", f"{sshd} -De -f /dev/null {options}", "root", ready="Server listening")
    (laptop.folder / "known_hosts").write_text(f"{host.address} {(host.folder / 'key.pub').read_text()}")
    settings = f"Hostname {host.address}\nIdentityFile key\nUserKnownHostsFile known_hosts\nLogLevel DEBUG\n"
    (laptop.folder / "ssh_config").write_text(settings)


def forward(laptop, line):
    laptop.start("ssh", line.replace("ssh ", "ssh -F ssh_config ", 1), "root", ready="Entering interactive session")


def test_ssh_forwards_to_a_name_as_the_workload_of_its_user(sshd, hosts, stack):
    [commands] = blocks("laptop.md", "Connect through SSH")
    [web] = hosts("web-1")
    laptop = Host("laptop", 2)
    stack.callback(laptop.power_off)
    start_sshd(web, sshd, laptop, ["alice", "bob"])
    offer_shop_api(web)
    # Any TCP server will do.
    web.run("p2pctl services register db.orders --upstream tcp://127.0.0.1:8080")
    browser = f"{STATUS} -A Mozilla/5.0 http://localhost:18080"

    follow(commands, {"a coordinator": [web], "your laptop": []})
    [(_, ssh)] = steps(commands, {"a coordinator": [], "your laptop": [laptop]})
    forward(laptop, ssh)
    assert laptop.run(f"{STATUS} http://localhost:15432") == "200"
    assert laptop.run(f"{STATUS} http://localhost:18080") == "200"
    assert laptop.run(f"{browser} -H 'Sec-Fetch-Site: none'") == "200"
    assert laptop.run(f"{browser} -H 'Sec-Fetch-Site: cross-site' -H 'Origin: https://other.example'") == "403"

    laptop.stop("ssh")
    forward(laptop, ssh.replace("alice@", "bob@"))
    assert laptop.attempt(f"{STATUS} http://localhost:15432").stdout == "000\n"
    denial = json.loads(laptop.run("curl -s http://localhost:18080"))
    assert denial["status"] == 403
    assert "--user bob" in denial["detail"]
    assert "may not call db.orders/Connect" in web.run("p2pctl listeners list")


def test_a_rename_fails_no_call_and_leaves_no_finding(hosts):
    add_new_name, remove_old_name = blocks("services.md", "Rename a service")
    web, *providers = hosts("web-1", "api-1", "api-2")
    places = {"a coordinator": [web], "every host of the service": providers}
    for host in providers:
        offer_shop_api(host)
    flags = "--workload shop --user shop --nodes web-1 --by-name --protocol http --providers 'api-*'"
    web.run(f"p2pctl policy allow shop-api {flags}")
    wait_for(lambda: web.attempt(f"{STATUS} shop-api.p2p.internal", "shop").stdout == "200\n", "shop-api serves")

    def point_client_at(service):
        (web.folder / "next").write_text(service)
        (web.folder / "next").rename(web.folder / "service")

    point_client_at("shop-api")
    loop = f'while sleep 0.1; do name=$(cat service); echo "$name $({STATUS} $name.p2p.internal)"; done'
    client = web.start("client", shlex.join(["sh", "-c", loop]), "shop", ready="shop-api 200")

    follow(add_new_name, places)
    point_client_at("store-api")
    client.await_output("store-api")
    follow(remove_old_name, places)
    client.await_output("store-api", times=client.output().count("store-api") + 10)

    assert set(client.output().split("\n")[:-1]) == {"shop-api 200", "store-api 200"}
    assert "shop-api" not in (web.folder / "hosts").read_text()
    await_no_findings(web)


def test_a_database_moves_without_writes_to_both_servers(postgresql, hosts):
    offer = """# On db-1
p2pctl services register db.orders --upstream postgres://127.0.0.1
# On a coordinator
p2pctl policy allow db.orders --workload shop --user shop --nodes 'web-*' --by-name --providers db-1
"""
    shop = Shop(hosts, offer, clients=["web-1"])
    [client] = shop.clients
    policy = client.run("p2pctl policy get")
    route = {"methods": ["db.orders/*"], "queue_timeout": "60s"}
    (client.folder / "policy.yaml").write_text(f"{policy}\nroutes: [{json.dumps(route)}]\n")
    client.run("p2pctl policy apply policy.yaml")

    shop.follow(block("Move a database to another host", "sh skip"))
    shop.await_writes(shop.db_2)

    history = writes(client)
    old, new = ([write.time for write in history if write.outcome == server] for server in ("db-1", "db-2"))
    assert max(old) < min(new)
    assert int(sql(shop.db_2, "select count(*) from orders where server = 'db-1'")) >= len(old)
    assert {write.outcome for write in history if write.connection == SINGLE_USE} == {"db-1", "db-2"}
    await_no_findings(shop.coordinator)
