#!/usr/bin/env python3
"""Measures Redis by its name, beside its listener's loopback port and two haproxies.

Prints a table: a new connection, a round trip, and the throughput of large values. The paths take turns; each figure is
the median of the rounds. Runs two hosts in namespaces of its own. Needs root, nftables, haproxy, and Redis or
micromamba.
"""

import argparse
import csv
import statistics
import sys
from contextlib import ExitStack
from pathlib import Path

from harness import namespaces, proxy_pairs, servers
from harness.host import Host, prepare_hosts
from harness.nodes import binaries
from harness.process import main_with, wait_for

HAPROXY = """defaults
  timeout connect 5s
  timeout client 1h
  timeout server 1h
listen redis
  bind {bind}
  server next {server}
"""
MEBIBYTE = 1 << 20


def start_haproxy(host: Host, bind: str, server: str) -> None:
    """Starts one haproxy. In `bind` and `server`, TLS stands for mutual TLS with the certificate of the host's node."""
    certificates = host.folder / "etc/certs"
    pem = host.folder / "haproxy.pem"
    pem.write_text("".join((certificates / f"{host.name}_{part}.pem").read_text() for part in ("cert", "key")))
    tls = f"ssl crt {pem} ca-file {certificates}/ca_cert.pem verify required"
    (host.folder / "haproxy.cfg").write_text(HAPROXY.format(bind=bind, server=server).replace("TLS", tls))
    host.start("haproxy", f"{proxy_pairs.find('haproxy')} -db -f haproxy.cfg", "root")


def start_paths(db: Host, web: Host) -> dict[str, str]:
    """Starts Redis on `db`. Returns the options of a client on `web` for each path, without a lookup of the name."""
    db.init()
    db.start_node()
    web.run(web.join_command(db))
    web.start_node()
    db.start("redis", "redis-server --bind 127.0.0.1 --save '' --protected-mode no", "dba", ready="Ready to accept")
    db.run("p2pctl services register cache --upstream tcp://127.0.0.1:6379")
    db.run(f"p2pctl policy allow cache --workload app --user shop --nodes {web.name} --by-name")
    start_haproxy(db, f"{db.address}:7000 TLS", "127.0.0.1:6379")
    start_haproxy(web, "127.0.0.1:7000", f"{db.address}:7000 TLS")
    wait_for(lambda: web.attempt("redis-cli -p 7000 ping").stdout == "PONG\n", "both haproxies listen")
    virtual_ip = web.run("getent ahostsv4 cache.p2p.internal").split()[0]
    loopback = "127" + virtual_ip.removeprefix("247")
    return {
        "by name": f"-h {virtual_ip} -p 6379",
        "at the listener's port": f"-h {loopback} -p 18001",
        f"two of {proxy_pairs.version('haproxy')}": "-p 7000",
    }


def requests_per_second(web: Host, options: str) -> float:
    """The rate of the last test that redis-benchmark runs with these `options`."""
    rows = csv.DictReader(
        line for line in web.run(f"redis-benchmark {options} -c 1 --csv", "shop").splitlines() if line.startswith('"')
    )
    return float(list(rows)[-1]["rps"])


def measure(web: Host, path: str) -> dict[str, float]:
    return {
        "new connection and one PING, µs": 1e6 / requests_per_second(web, f"{path} -t ping_mbulk -n 200 -k 0"),
        "round trip, µs": 1e6 / requests_per_second(web, f"{path} -t ping_mbulk -n 3000"),
        "GET of 1 MiB values, MiB/s": requests_per_second(web, f"{path} -t set,get -n 200 -d {MEBIBYTE}"),
    }


def main() -> int | None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binaries", type=Path, metavar="DIR", help="default: build them in the release profile")
    parser.add_argument("--rounds", type=int, default=9)
    arguments = parser.parse_args()
    folder = Path(arguments.binaries or binaries(True)).resolve()
    if not namespaces.is_inside():
        servers.install_redis()
        return namespaces.rerun(*sys.argv[1:], f"--binaries={folder}").returncode

    Path.cwd().chmod(0o755)
    prepare_hosts(folder)
    db, web = Host("db-1", 1), Host("web-1", 2)
    with ExitStack() as stack:
        stack.callback(db.power_off)
        stack.callback(web.power_off)
        paths = start_paths(db, web)
        rounds = [{name: measure(web, path) for name, path in paths.items()} for _ in range(arguments.rounds)]
    print("| |", *(f"{name} |" for name in paths))
    print("|---" * (1 + len(paths)) + "|")
    for description in rounds[0]["by name"]:
        medians = (statistics.median(figures[name][description] for figures in rounds) for name in paths)
        print(f"| {description} |", *(f"{median:.0f} |" for median in medians))
    return None


if __name__ == "__main__":
    main_with(main)
