"""Who may read the metrics, and with which credentials."""

import os
import pwd
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.nodes import await_alive
from harness.process import free_ports, wait_for

from .support.web_client import get

SCRAPES = ["/prometheus/targets", "/metrics", "/metrics?node=c", "/metrics?node=nat"]


def test_metrics_users_may_scrape_and_do_nothing_else(new_cluster):
    cluster = new_cluster("c", "w", "nat", metrics_require_auth=True)
    port, of_workload = free_ports(2)
    listeners = [{"listen": f"127.0.0.1:{port}"}, {"listen": f"127.0.0.1:{of_workload}", "workload": "app"}]
    nodes = [
        cluster.start("c"),
        cluster.start("w", settings={"listeners": listeners, "metrics_users": [pwd.getpwuid(os.geteuid()).pw_name]}),
        cluster.start("nat", settings={"outbound_only": True, "advertise_addresses": []}),
    ]
    await_alive(nodes)
    wait_for(lambda: get(port, SCRAPES[-1]) == 200, "a relay is known")
    with ThreadPoolExecutor(16) as pool:
        assert set(pool.map(lambda path: get(port, path), SCRAPES * 70)) == {200}
    assert {get(port, path) for path in ["/cluster/nodes", "/cluster/events"]} <= {401, 403}
    assert {get(of_workload, path) for path in SCRAPES} <= {401, 403}
    for page in {"origin": "http://shop.example"}, {"host": "shop.example"}:
        assert all(get(port, path, **page) in (401, 403, 421) for path in SCRAPES[::2])
    other = f"[{os.geteuid() + 1}]"
    cluster.p2pctl("config", "set", "metrics_users", other, "--file=w.yaml", "--reload", at=nodes[1].address)
    assert {get(port, path) for path in SCRAPES[::2]} <= {401, 403}


@pytest.mark.smoke
@pytest.mark.namespaces
def test_only_loopback_reads_metrics_without_credentials(hosts):
    node, other = hosts("c", "w")

    def status(host, *flags):
        target = "127.0.0.1" if host is node else node.address
        curl = f"curl -sS --cacert /etc/p2p/certs/ca_cert.pem --connect-to ::{target}:8001 -o /dev/null"
        return host.run(f"{curl} -w %{{http_code}} {shlex.join(flags)} https://localhost:8001/metrics")

    token = node.run("p2pctl token issue --subject prometheus --scope p2p.v1.SystemService/GetMetrics")
    assert (status(node), status(other)) == ("200", "401")
    assert status(other, "-H", f"authorization: Bearer {token}") == "200"
    node.run(f"p2pctl config set trusted_proxies '[{other.address}]' --reload")
    assert status(other, "-H", "x-forwarded-for: 127.0.0.1") == "401"
    node.run("p2pctl config set metrics_require_auth false --reload")
    assert status(other) == "200"
