"""The company, set up by the commands of the manual.

c-1, c-2       coordinators and relays
app-1, app-2   shop.Orders, shop-api, and PostgreSQL with a standby; app-2 is behind NAT, and also has Redis
web-1, web-2   steady clients and pools; web-2 is behind NAT
batch-1        clients that come rarely, so that nothing keeps their paths warm
watch-1        Prometheus without secrets, whose alerts are judged
office         no node: another Prometheus, and clients of `services connect`, with tokens
"""

import copy
import functools
import itertools
import json
import shlex
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import monitoring
from alarms import Alarms
from credentials import PASSWORD
from harness import faketime
from harness.host import Host
from harness.process import Trouble
from ledger import Ledger, Request, Window

CERTIFICATE_TTL = 60
TOKEN_TTL = 20
HERE = Path(__file__).resolve().parent
LIFETIMES = {
    "enrolled_certificate_ttl": f"{CERTIFICATE_TTL}s",
    "token_signer_ttl": f"{3 * TOKEN_TTL}s",
    "coordinator_ca_ttl": f"{9 * TOKEN_TTL}s",
}
# These nodes have as many call threads as on a large host, whatever this machine has.
LARGE_HOSTS = ("web-1", "app-1")
CALL_THREADS_MAX = 8
HEAL_TIMEOUT = 45
# A request may still be sent to a killed node until its reset has arrived.
RESET_DELAY = 1
SECRET = "Planted4711"
REGISTRATIONS = {
    "shop.Orders": "--upstream http://127.0.0.1:50051",
    "db.orders": f"--upstream tcp://127.0.0.1:5432 --one-active --health-url http://127.0.0.1:8008/primary?key={SECRET}",
    "db.cache": "--upstream tcp://127.0.0.1:6379",
    "shop-api": "--upstream http://127.0.0.1:8080 --protocol http --health-url /healthz",
}
SERVICE_OF = {
    "unary": "shop.Orders",
    "watch": "shop.Orders",
    "sql": "db.orders",
    "cache": "db.cache",
    **dict.fromkeys(["post", "checkout", "upload", "poll", "websocket"], "shop-api"),
}
WEB = ["post:steady", "checkout:steady", "poll:busy", "upload:brief", "websocket:steady"]
NEED_DATABASE = ("sql", "checkout")
STEADY = ["unary:steady", "watch:steady", "sql:steady", "cache:steady"]
BRIEF = ["unary:brief", "sql:brief", "cache:brief"]
IDLE = ["unary:idle", "sql:idle", "cache:idle"]
RARE = ["unary:rare", "sql:rare", "cache:rare"]
OFFICE = ["unary:steady", "watch:steady", "cache:steady", "cache:brief"]
SCOPES = {"office": "shop.* db.*", "prometheus": "p2p.v1.ClusterService/ListNodes p2p.v1.SystemService/GetMetrics"}
POLICY = """access:
  - {methods: ["shop.*", "db.*", "shop-api/*"], allow: [office, contractor]}
providers:
  - {services: ["shop.*", "db.*", "shop-api"], nodes: ["app-*"]}
"""


def replace_file(path: Path, text: str) -> None:
    new = path.with_suffix(".new")
    new.write_text(text)
    new.replace(path)


class Company:
    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self.numbers = itertools.count(1)
        self.nodes: dict[str, Host] = {}
        self.providers: dict[str, list[Host]] = {service: [] for service in REGISTRATIONS}
        # When entry nodes may have used a relay in place of a direct path. What was opened then stays on the relay.
        self.detours: list[Window] = []
        self.coordinators = [self.new_host("c-1"), self.new_host("c-2")]
        self.root = self.coordinators[0]
        self.office = self.new_host("office")
        # Stands in for a contractor's machine, and for hosts that try to join.
        self.laptop = self.new_host("laptop")
        self.primary = self.new_host("app-1")
        self.standby = self.new_host("app-2", behind_nat=True)
        self.monitor = self.new_host("watch-1")
        self.alarms = Alarms(ledger, self.coordinators, self.monitor)
        ledger.forbid("no rule names the intern", lambda request: request.user == "intern")
        self.report_denied = self.deny_report()
        outlived = Window("a stream outlives its token by ten minutes (limits-and-timings.md)", self.has_outlived_token)
        ledger.may_fail.append(outlived)

    def set_up(self) -> None:
        # The first coordinator's own certificate lasts ten years, so it renews only in a cluster of this age.
        long_ago = shlex.join(faketime.prefix(FAKETIME="-8y"))
        self.root.run(f"{long_ago} p2pctl init --cluster-id shop --node c-1 --advertise {self.root.address}")
        self.start_node(self.root)
        (self.root.folder / "policy.yaml").write_text(POLICY)
        self.root.run("p2pctl policy apply policy.yaml")
        self.join(self.coordinators[1], self.root)
        self.join(self.primary, self.root)
        self.join(self.standby, self.coordinators[1])
        self.start_servers()
        web = [self.new_host("web-1"), self.new_host("web-2", behind_nat=True)]
        batch = self.new_host("batch-1")
        for host, coordinator in zip([*web, batch], itertools.cycle(self.coordinators[::-1])):
            self.join(host, coordinator)
        self.allow(self.root, "shop", "--nodes 'web-*,batch-*,app-*'")
        self.join(self.monitor, self.root)
        monitoring.start_without_secrets(self.monitor)
        self.start_office()
        self.settle()
        for host in web:
            self.start_clients(host, "shop", STEADY + BRIEF + IDLE + WEB)
        self.start_clients(web[0], "intern", [*BRIEF, "post:brief"])
        self.start_clients(web[1], "report", STEADY)
        self.start_clients(batch, "shop", RARE)
        self.start_clients(self.office, "shop", OFFICE)
        self.settle()
        self.alarms.start()

    def new_host(self, name: str, behind_nat: bool = False) -> Host:
        return Host(name, next(self.numbers), behind_nat)

    def join(self, host: Host, coordinator: Host) -> None:
        role = "coordinator" if host in self.coordinators else "worker"
        token = coordinator.run(f"p2pctl cluster join-token create --role {role} --node {host.name} --ttl 40s")
        host.run(f"p2pctl join {token} {'--outbound-only' * host.behind_nat}")
        self.start_node(host)

    def start_node(self, host: Host) -> None:
        # Few relays, so that it is known which connections a stopping node may cut.
        settings = LIFETIMES if host in self.coordinators else {"relay_enabled": False}
        host.configure(connection_idle_timeout="40s", **settings)
        if host.name in LARGE_HOSTS:
            host.configure(call_threads=CALL_THREADS_MAX)
        host.start_node()
        self.nodes[host.name] = host

    def remove(self, host: Host) -> None:
        del self.nodes[host.name]
        self.providers["shop.Orders"].remove(host)

    def as_git(self, coordinator: Host) -> str:
        """p2pctl with a token that may only change the policy."""
        token = coordinator.run(f"p2pctl token issue --subject git --policy --ttl {TOKEN_TTL}s")
        return f"p2pctl --endpoint {coordinator.address}:8001 --ca /etc/p2p/certs/ca_cert.pem --token {token}"

    def as_ci(self, verb: str, arguments: str) -> str:
        """A verb of `p2pctl services`, with a token that may only deploy the service in `arguments`."""
        token = self.root.run(f"p2pctl token issue --subject ci --deploy {arguments.split()[0]} --ttl {TOKEN_TTL}s")
        return f"p2pctl --endpoint unix:/run/p2p/node.sock --token {token} services {verb} {arguments}"

    def allow(self, coordinator: Host, user: str, options: str) -> None:
        for service in REGISTRATIONS:
            listen = "--by-name" if user == "shop" else ""
            coordinator.run(f"p2pctl policy allow {service} --workload {user} --user {user} {listen} {options}")

    def deny_report(self) -> Window:
        return self.ledger.forbid("the policy denies the report", lambda request: request.user == "report")

    def register(self, host: Host, service: str, options: str = "") -> None:
        host.run(f"p2pctl services register {service} {REGISTRATIONS[service]} --lease 40s {options}")
        if host not in self.providers[service]:
            self.providers[service].append(host)

    def start_orders(self, host: Host) -> None:
        host.start("orders", f"orders_server.py {host.name} 0", "shop", ready="ready")

    def start_postgresql(self, host: Host) -> None:
        # Only one of the two can be dialled, so they replicate over Unix sockets.
        other = self.standby if host is self.primary else self.primary
        options = f"-c cluster_name={host.name} -c 'primary_conninfo=host={other.folder}/dba user=shop'"
        line = f"postgres -D dba/data -F -h 127.0.0.1 -k {host.folder}/dba -c wal_keep_size=64MB {options}"
        host.start("postgresql", line, "dba", ready="ready to accept")

    def start_servers(self) -> None:
        create = "initdb --no-sync --username=shop --locale=C --encoding=UTF8 dba/data"
        copy = f"pg_basebackup --no-sync -R -c fast -h {self.primary.folder}/dba -U shop -D dba/data"
        for host, line in (self.primary, create), (self.standby, copy):
            host.run("install -d -o dba dba")
            host.run(line, "dba")
            if host is self.primary:
                with (host.folder / "dba/data/pg_hba.conf").open("a") as rules:
                    rules.write("host all all samehost scram-sha-256\n")
            self.start_postgresql(host)
            host.start("role", "role_server.py", "dba", ready="ready")
            self.register(host, "db.orders")
            self.start_orders(host)
            self.register(host, "shop.Orders")
            host.start("api", f"api_server.py {host.name} 0", "shop", ready="Uvicorn running")
            self.register(host, "shop-api")
        self.primary.run("psql -h 127.0.0.1 -c 'create table orders (host text)' postgres shop")
        self.primary.run(f"psql -h 127.0.0.1 -c \"alter user shop password '{PASSWORD}'\" postgres shop")
        redis = f"redis-server --bind 127.0.0.1 --save '' --requirepass {PASSWORD}"
        self.standby.start("redis", redis, "dba", ready="Ready to accept")
        self.standby.run(f"redis-cli -a {PASSWORD} set host {self.standby.name}")
        self.register(self.standby, "db.cache")

    def start_clients(self, host: Host, user: str, clients: list[str]) -> None:
        host.start(user, f"clients.py {' '.join(clients)}", user)
        self.ledger.follow(host.name, user, clients)

    def stop_clients(self, host: Host, user: str) -> None:
        host.stop(user)
        self.ledger.unfollow(host.name, user)

    def distribute_ca(self) -> None:
        for host in self.office, self.laptop:
            replace_file(host.folder / "ca_cert.pem", (self.root.folder / "etc/certs/ca_cert.pem").read_text())

    def connect(self, host: Host) -> None:
        """Offers shop.Orders and Redis on a host without a node."""
        credentials = f"--endpoint {self.nodes['web-1'].address}:8001 --ca ca_cert.pem --token @{host.name}.token"
        for name, description in (
            ("connect-grpc", "--listen 127.0.0.1:18000"),
            ("connect-tcp", "db.cache --listen 127.0.0.1:16379"),
        ):
            host.start(name, f"p2pctl {credentials} services connect {description}", "shop", ready="127.0.0.1")

    def replace_tokens(self, coordinator: Host) -> None:
        for subject, scope in SCOPES.items():
            token = coordinator.run(f"p2pctl token issue --subject {subject} --ttl {TOKEN_TTL}s --scope {scope}")
            replace_file(self.office.folder / f"{subject}.token", token)

    def keep_replacing_tokens(self) -> None:
        """A timer on each coordinator. If both keep failing, the office's clients do."""
        for coordinator in itertools.cycle(self.coordinators):
            time.sleep(TOKEN_TTL / 4)
            if "node" not in coordinator.processes:
                continue
            try:
                self.replace_tokens(coordinator)
            except Trouble as trouble:
                self.ledger.log(f"no new token from {coordinator.name}: {str(trouble).splitlines()[1]}")

    def start_office(self) -> None:
        self.distribute_ca()
        self.replace_tokens(self.root)
        threading.Thread(target=self.keep_replacing_tokens, daemon=True).start()
        self.connect(self.office)
        replacements = {
            "/etc/prometheus/p2p/token": "prometheus.token",
            "/etc/prometheus/p2p/": "",
            "10.0.0.1": self.coordinators[0].address,
            "10.0.0.2": self.coordinators[1].address,
        }
        monitoring.start_prometheus(self.office, "prometheus.yml", replacements)

    def has_outlived_token(self, request: Request) -> bool:
        return request.host == self.office.name and request.is_on_stream and request.end - request.opened > 600

    def as_it_is(self) -> "Company":
        """A copy that keeps the present hosts and roles, because requests are judged only at the end."""
        frozen = copy.copy(self)
        frozen.nodes = dict(self.nodes)
        frozen.providers = {service: list(hosts) for service, hosts in self.providers.items()}
        return frozen

    def entry_of(self, request: Request) -> str:
        return "web-1" if request.host in (self.office.name, self.laptop.name) else request.host

    def may_pass(self, request: Request, host: Host) -> bool:
        """Whether the node of `host` may be on the way of a request."""
        providers = self.providers[SERVICE_OF[request.kind]]
        ends = [request.provider] if request.is_on_stream else [provider.name for provider in providers]
        is_relayed = any(provider.behind_nat and provider.name in ends for provider in providers)
        is_relayed |= request.kind in NEED_DATABASE and self.primary.behind_nat
        is_relayed |= any(
            detour.start <= request.routed <= detour.end and detour.selects(request) for detour in self.detours
        )
        return host.name in (self.entry_of(request), *ends) or (is_relayed and host in self.coordinators)

    def needs(self, request: Request, host: Host) -> bool:
        """Whether a request has no way around the node of `host`."""
        is_sole_provider = self.providers[SERVICE_OF[request.kind]] == [host]
        is_database = request.kind in NEED_DATABASE and host is self.primary
        return self.entry_of(request) == host.name or is_sole_provider or is_database

    def is_lost_in_crash(self, request: Request, host: Host, crashed_at: float) -> bool:
        is_early = request.routed < crashed_at + RESET_DELAY
        return self.needs(request, host) or (is_early and self.may_pass(request, host))

    def problems(self, since: float) -> Iterator[str]:
        """Yields what is not as it should be, the cheapest checks first."""
        for host in self.office, *self.nodes.values():
            for process in host.processes.values():
                process.alive()
        yield from self.ledger.unsettled(since)
        for host in self.nodes.values():
            alive = {name: member for name, member in host.members().items() if member["state"] == "alive"}
            if set(alive) != set(self.nodes):
                yield f"{host.name} sees as alive: {sorted(alive)}"
            if detoured := [
                name for name, member in alive.items() if member.get("via") and not member.get("outbound_only")
            ]:
                yield f"{host.name} still needs a relay for {detoured}"
        metrics = functools.cache(Host.metrics)
        for service, hosts in self.providers.items():
            for host in hosts:
                healthy = metrics(host).get(f'p2p_upstream_healthy{{service="{service}"}}')
                if healthy != ((service, host) != ("db.orders", self.standby)):
                    yield f"the health of {service} on {host.name} is {healthy}"
        api = "curl -fsS http://127.0.0.1:9090/api/v1"
        series = []
        for host in self.office, self.monitor:
            targets = json.loads(host.run(f"{api}/targets"))["data"]["activeTargets"]
            scraped = {
                target["labels"].get("node_id"): target["labels"] for target in targets if target["health"] == "up"
            }
            if missing := set(self.nodes) - set(scraped):
                yield f"{host.name} does not scrape {sorted(missing)}: { {target['lastError'] for target in targets} }"
            series.append([scraped.get(name) for name in self.nodes])
        if series[0] != series[1]:
            yield f"the two configurations of Prometheus give different labels: {series}"
        for group in json.loads(self.monitor.run(f"{api}/rules"))["data"]["groups"]:
            yield from (
                f"the rule {rule['name']} fails: {rule['lastError']}"
                for rule in group["rules"]
                if rule["health"] == "err"
            )

    def settle(self) -> None:
        """Waits until everything works, without a hand."""
        since = time.monotonic()
        while any(self.problems(since)):
            if time.monotonic() > since + HEAL_TIMEOUT:
                raise Trouble("\n  ".join([f"not healed within {HEAL_TIMEOUT} s:", *self.problems(since)]))
            time.sleep(1)
