"""Network namespaces on a bridge, some of them behind NAT. Use it only in new network and mount namespaces."""

from released import run

SUBNET = "10.99.0"
# What is not part of a known connection is dropped without a word.
MASQUERADE = """table ip router {
    chain out { type nat hook postrouting priority srcnat; oifname eth0 masquerade random; }
    chain through { type filter hook forward priority 0; policy drop; ct state invalid drop;
        ct state established,related accept; iifname lan accept; }
    chain in { type filter hook input priority 0; policy drop; }
}"""


def on(host: str, *lines: str) -> None:
    for line in lines:
        run("ip", "netns", "exec", host, *line.split())


def create_bridge() -> None:
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "link", "add", "internet", "up", "type", "bridge")


def add_host(host: str, address: str) -> None:
    run("ip", "netns", "add", host)
    run("ip", *f"link add to-{host} up master internet type veth peer name eth0 netns {host}".split())
    on(host, "ip link set lo up", f"ip addr add {address}/24 dev eth0", "ip link set eth0 up")


def add_host_behind(router: str, host: str) -> None:
    """Makes the host `router` a NAT, with a new host behind it."""
    run("ip", "netns", "add", host)
    on(router, f"ip link add lan up type veth peer name eth0 netns {host}", "ip addr add 192.168.1.1/24 dev lan")
    run("ip", "netns", "exec", router, "nft", MASQUERADE)
    on(router, "sysctl -q net.ipv4.ip_forward=1 net.netfilter.nf_conntrack_tcp_loose=0")
    on(host, "ip link set lo up", "ip addr add 192.168.1.2/24 dev eth0", "ip link set eth0 up")
    on(host, "ip route add default via 192.168.1.1")
