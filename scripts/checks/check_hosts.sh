#!/bin/sh
# Sets up hosts with systemd as the pages say: Debian containers with a network of their own, on which commands of the pages run as
# they are printed (scripts/lib/pages.py). The first gets the package in target/dist (scripts/build_release.sh) and begins a
# cluster. The others join it in different ways: with the package, with only the binaries, as a coordinator, and by hand from the
# archive. They must find each other, also after one was off or the package was reinstalled, change nothing when the commands are
# repeated, and leave gracefully. On the way there are NAT, a firewall, an audit log, a new root, a lost coordinator and damaged
# revocations. Exits with 1 if something is wrong, and leaves nothing running.
#
# Needs root, systemd-nspawn and debootstrap (Debian: systemd-container, debootstrap), unshare and nsenter (util-linux), ip
# (iproute2), pgrep (procps) and python3. The first run downloads Debian into target/hosts, which later runs copy.
set -eu
cd "$(dirname "$0")/../.."
case ${1:-} in
    "" | --enclosed) ;;
    -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0"; exit 0 ;;
    *) echo "unknown argument $1; try --help" >&2; exit 2 ;;
esac

target=$(cd "${CARGO_TARGET_DIR:-target}" && pwd)
base=$target/hosts/base
# shellcheck source=/dev/null
scripts/lib/debian.sh "$base" "$(. /etc/os-release && echo "${VERSION_CODENAME:-stable}")" \
    systemd systemd-sysv dbus libgcc-s1 ca-certificates sudo nftables iproute2 protobuf-compiler curl python3-grpcio

# In a network namespace, the hosts can have the addresses of the pages. The kernel removes it with its last process.
[ "${1:-}" = --enclosed ] || exec unshare --net scripts/checks/check_hosts.sh --enclosed

# shellcheck source=scripts/lib/machines.sh
. scripts/lib/machines.sh

echo "==> two hosts"
make c-1 1
make w-1 2
boot c-1
boot w-1
follow docs/first-cluster.md#install-the-package docs/first-cluster.md#create-the-cluster
install_package w-1
on c-1 p2pctl cluster join-token create --node w-1 | on w-1 p2pctl join -
await c-1 'w-1 worker alive 10.0.0.2:8001' p2pctl cluster nodes
on w-1 systemctl reload p2p-node

echo "==> once more"
on c-1 p2pctl init --cluster-id shop | tee "$work/again"
on c-1 p2pctl cluster join-token create --node w-1 >"$work/token"
on w-1 p2pctl join - <"$work/token" | tee -a "$work/again"
[ "$(grep -c '^unchanged: ' "$work/again")" = 2 ] || { echo "a second run changed something" >&2; exit 1; }

echo "==> once more, while the user knows another cluster of that name"
on c-1 rm /root/.config/p2pctl/config.yaml
on c-1 p2pctl certs generate --cluster-id shop --out /root/other >/dev/null
on c-1 p2pctl init --cluster-id shop 2>&1 | grep 'Context shop was left unchanged'
on c-1 grep 'ca: /root/other/ca_cert.pem' /root/.config/p2pctl/config.yaml
on c-1 rm -r /root/other
on c-1 p2pctl init --cluster-id shop
on c-1 p2pctl cluster nodes

echo "==> a new release"
# upgrade: reinstalls the package on w-1, and prints the node's process id.
upgrade() {
    install_package w-1
    on w-1 systemctl show --property=MainPID --value p2p-node
}
old=$(on w-1 systemctl show --property=MainPID --value p2p-node)
# The package must not require D-Bus.
on w-1 mv /run/dbus/system_bus_socket /run/dbus/away
new=$(upgrade)
on w-1 mv /run/dbus/away /run/dbus/system_bus_socket
[ "$new" != "$old" ] || { cat "$work/dpkg" >&2; echo "without D-Bus, the old release keeps running" >&2; exit 1; }
grep 'restarted unchecked' "$work/dpkg" || { echo "the package does not say that it skipped its check" >&2; exit 1; }
# Nor must it fail if the administrator has masked the unit.
on w-1 systemctl mask --now p2p-node
upgrade >/dev/null
on w-1 systemctl unmask p2p-node
on w-1 systemctl start p2p-node
await c-1 'w-1 worker alive' p2pctl cluster nodes

echo "==> once more, while the node sees no other"
on c-1 systemctl stop p2p-node
if on w-1 p2pctl join - <"$work/token"; then
    echo "join succeeded although the node sees no other member" >&2
    exit 1
fi
on c-1 systemctl start p2p-node
await c-1 'w-1 worker alive' p2pctl cluster nodes

echo "==> off and on"
on w-1 systemctl poweroff
wait "$(cat "$work/w-1.pid")" || true
await c-1 'w-1 worker left' p2pctl cluster nodes
boot w-1
await c-1 'w-1 worker alive' p2pctl cluster nodes

echo "==> leave, while systemd keeps restarting the node"
on w-1 chmod -x /usr/bin/p2p-node
on w-1 systemctl restart p2p-node || true
await w-1 activating systemctl is-active p2p-node
on w-1 p2pctl leave --yes
if on w-1 systemctl is-active p2p-node | grep '^activ'; then
    echo "a node that has left will start again" >&2
    exit 1
fi
on w-1 chmod +x /usr/bin/p2p-node
on w-1 systemctl enable --now p2p-node
await c-1 'w-1 worker alive' p2pctl cluster nodes

echo "==> NAT"
# This machine forwards a port of a public address to w-1.
ip address add 203.0.113.7/32 dev hosts
echo 1 >/proc/sys/net/ipv4/ip_forward
chroot "$base" nft -f - <<NFT
table ip nat {
    chain prerouting { type nat hook prerouting priority dstnat; ip daddr 203.0.113.7 tcp dport 18001 dnat to 10.0.0.2:8001; }
    chain postrouting { type nat hook postrouting priority srcnat; ct status dnat masquerade; }
}
NFT
follow docs/networks.md#addresses-and-nat
await c-1 'w-1 worker alive 203.0.113.7:18001' p2pctl cluster nodes
on c-1 p2pctl rpc call p2p.v1.SystemService/Echo '{"message": "hello"}' --node w-1
on w-1 p2pctl config set advertise_addresses '[]'
on w-1 systemctl restart p2p-node

echo "==> a firewall"
# can_connect: whether c-1 can open a new connection to w-1.
can_connect() {
    on c-1 timeout 2 bash -c '</dev/tcp/10.0.0.2/8001'
}
on w-1 sh -ec 'nft -f /etc/nftables.conf
    nft add rule inet filter input ct state established accept
    nft add rule inet filter input iif host0 drop'
if can_connect; then echo "the firewall lets everything through" >&2; exit 1; fi
follow docs/networks.md#nftables docs/networks.md#test-the-port
can_connect || { echo "the firewall still drops connections to the node" >&2; exit 1; }

echo "==> the audit log"
follow docs/monitoring.md#audit-log
on c-1 p2pctl token issue --subject ci --scope 'shop.*' >/dev/null
on c-1 grep '"act":"p2p.v1.AuthService/IssueToken"' /var/log/p2p/audit.jsonl

echo "==> a new process of a service"
# All that the node needs of the process are its methods and an open port.
on w-1 sh -ec 'cd /root
    echo "syntax = \"proto3\"; package shop; service Stock { rpc Get(Item) returns (Item); } message Item {}" >stock.proto
    protoc --include_imports --descriptor_set_out stock.bin stock.proto
    systemd-run --quiet --unit=stock systemd-socket-activate --listen=127.0.0.1:50051 sleep infinity'
await w-1 'shop.Stock serving' p2pctl services register shop.Stock --upstream http://127.0.0.1:50051 --health tcp \
    --descriptors /root/stock.bin
old=$(on w-1 systemctl show --property=MainPID --value stock)
follow docs/services.md#drain-disable-or-deregister-a-service
[ "$(on w-1 systemctl show --property=MainPID --value stock)" != "$old" ] || { echo "the old process still runs" >&2; exit 1; }
await c-1 'shop.Stock serving w-1' p2pctl services list

echo "==> a host without the package"
make w-2 3
mkdir -p "$work/w-2/root/target/release"
tar --extract --gzip --file "$target"/dist/p2p-core-*.tar.gz --directory "$work/w-2/root/target/release" --strip-components 2 \
    --wildcards '*/bin/*'
rm "$work"/w-2/root/p2p-node_*.deb
boot w-2
follow deploy/README.md#install-from-source docs/joining.md#adding-a-host
await c-1 'w-2 worker alive 10.0.0.3:8001' p2pctl cluster nodes

echo "==> a second coordinator, and a new root"
make c-2 4
boot c-2
install_package c-2
follow docs/certificates.md#several-coordinators docs/certificates.md#rotating-the-root
await c-1 'c-2 coordinator alive' p2pctl cluster nodes

echo "==> by hand"
make api-1 5
on c-1 p2pctl certs generate --out /etc/p2p/certs --node api-1
archive=$(basename "$target"/dist/p2p-core-*.tar.gz .tar.gz)
mkdir -p "$work/api-1/root/$archive/certs"
for file in api-1_key api-1_cert ca_cert; do cp "$work/c-1/etc/p2p/certs/$file.pem" "$work/api-1/root/$archive/certs/"; done
boot api-1
follow deploy/README.md#from-the-archive deploy/README.md#set-up-a-host-manually
await c-1 'api-1 worker alive 10.0.0.5:8001' p2pctl cluster nodes

echo "==> the first coordinator is lost"
on c-1 sh -ec 'echo "correct horse battery" >/root/passphrase
    p2pctl ca backup --ca-dir /etc/p2p/certs --out /root/shop-ca.backup --passphrase-file /root/passphrase'
cp "$work/c-1/root/shop-ca.backup" "$work/"
# Nobody hears it leave.
ip link set vb-c-1 down
kill "$(cat "$work/c-1.pid")"
wait "$(cat "$work/c-1.pid")" || true
await w-1 'c-1 coordinator down' p2pctl cluster nodes
rm -rf "$work/c-1"
make c-1 1
cp "$work/shop-ca.backup" "$work/c-1/root/"
boot c-1
install_package c-1
follow docs/backup.md#the-first-coordinator-is-gone
await c-1 'w-1 worker alive' p2pctl cluster nodes

echo "==> a database"
# The guide expects that only its own host announces this service.
on w-1 p2pctl services deregister shop.Stock --yes
make db-1 6
make web-1 7
for host in db-1 web-1; do boot $host; done
on web-1 sh -c 'echo 127.0.0.1 localhost | tee /etc/hosts >/root/hosts'
# network_state: prints what names change on web-1, and `leave` must restore.
network_state() {
    on web-1 sh -ec 'ip link; ip route show table all; nft list ruleset; cat /etc/hosts'
}
# The last route of a boot appears when IPv6 has checked its address for duplicates.
await web-1 '^local fe80:' ip route show table all
network_state >"$work/network-before"
for host in db-1 web-1; do install_package $host; done
follow docs/first-cluster.md#join-the-hosts
on web-1 useradd shop
# A server that only asks for a password, and then greets, stands in for PostgreSQL.
printf 'R\0\0\0\10\0\0\0\3welcome\n' >"$work/db-1/root/greeting"
on db-1 systemd-run --quiet --unit=orders systemd-socket-activate --listen=127.0.0.1:5432 --accept --inetd cat /root/greeting
await db-1 welcome bash -c 'head -n 1 </dev/tcp/127.0.0.1/5432'
on db-1 sh -c 'printf "HTTP/1.0 200 OK\r\n\r\nwelcome\n" >/root/response'
on db-1 systemd-run --quiet --unit=api systemd-socket-activate --listen=127.0.0.1:8080 --accept --inetd \
    sh -c 'sed "/^.$$/q" >/dev/null; cat /root/response'
on db-1 systemd-run --quiet --unit=stock python3 -c 'import grpc, concurrent.futures as futures
server = grpc.server(futures.ThreadPoolExecutor())
server.add_insecure_port("127.0.0.1:50051")
server.start()
server.wait_for_termination()'
await db-1 open bash -c ': </dev/tcp/127.0.0.1/50051 && echo open'
follow docs/first-cluster.md#reach-a-database docs/first-cluster.md#reach-a-rest-api \
    docs/first-cluster.md#reach-a-grpc-service docs/first-cluster.md#add-a-second-instance README.md#reach-a-database \
    docs/names.md#give-a-service-a-name docs/names.md#keep-your-existing-urls
await web-1 welcome runuser -u shop -- curl --silent http://shop-api.p2p.internal/
await web-1 welcome runuser -u shop -- bash -c 'head -n 1 </dev/tcp/db.orders.p2p.internal/5432'

echo "==> the names and the table return, and no short-lived client is lost"
on web-1 cp /root/hosts /etc/hosts
await web-1 db.orders.p2p.internal cat /etc/hosts
for host in db-1 web-1; do cp scripts/samples/short_lived.py "$work/$host/opt/"; done
on db-1 systemd-run --quiet --unit=logs --property=StandardOutput=file:/root/lines python3 /opt/short_lived.py serve 5140
await db-1 ready cat /root/lines
on db-1 p2pctl services register logs --upstream tcp://127.0.0.1:5140
on c-1 p2pctl policy allow logs --workload shop --by-name
on web-1 nft flush ruleset
await web-1 p2p_host nft list tables
for user in nobody shop; do
    on web-1 runuser -u $user -- python3 /opt/short_lived.py send logs.p2p.internal 5140 1000 $user || [ $user = nobody ]
done
await db-1 '^1000$' grep -c shop /root/lines
on db-1 sh -c '! grep nobody /root/lines'

echo "==> a new web host has the names, also after a reboot without coordinators"
make web-9 9
boot web-9
install_package web-9
on web-9 useradd shop
on c-1 p2pctl cluster join-token create --node web-9 | on web-9 p2pctl join -
on web-9 runuser -u shop -- bash -c 'head -n 1 </dev/tcp/db.orders.p2p.internal/5432' | grep welcome
on web-9 sh -ec 'printf "[Unit]\nAfter=p2p-node.service\n[Service]\nType=oneshot\nRemainAfterExit=yes\nUser=shop
ExecStart=bash -c \": </dev/tcp/db.orders.p2p.internal/5432\"\n[Install]\nWantedBy=multi-user.target\n" >/etc/systemd/system/client.service
    systemctl enable --quiet client'
for host in c-1 c-2; do on $host systemctl stop p2p-node; done
on web-9 sh -c 'echo 127.0.0.1 localhost >/etc/hosts && systemctl poweroff'
wait "$(cat "$work/web-9.pid")" || true
boot web-9
on web-9 systemctl is-active client
await web-9 welcome runuser -u shop -- bash -c 'head -n 1 </dev/tcp/db.orders.p2p.internal/5432'
for host in c-1 c-2; do on $host systemctl start p2p-node; done

echo "==> a host that accepts no connections"
make office-1 8
boot office-1
install_package office-1
follow docs/joining.md#adding-a-host-behind-nat
await c-1 'office-1 worker alive' p2pctl cluster nodes

echo "==> an upgrade"
follow docs/upgrading.md#upgrade-a-node

echo "==> leave"
follow docs/joining.md#removing-a-host docs/joining.md#forgetting-a-lost-host
for host in web-9 office-1 c-2 api-1 db-1 web-1; do on $host p2pctl leave --yes; done
network_state >"$work/network-after"
diff "$work/network-before" "$work/network-after" || { echo "leave has not restored the network of web-1" >&2; exit 1; }
on w-1 p2pctl leave --purge --yes
await c-1 'w-1 worker left' p2pctl cluster nodes
on w-1 sh -c '! systemctl is-enabled --quiet p2p-node && ! [ -e /etc/p2p/node.yaml ] && ! [ -e /var/lib/p2p-node ]'

echo "==> revocations are damaged, and no other node has them"
on c-1 p2pctl token issue --subject ci --scope p2p.v1.ClusterService/ListNodes >"$work/c-1/root/ci.token"
# list_nodes: uses the access token.
list_nodes() {
    on c-1 p2pctl --endpoint 127.0.0.1:8001 --ca /etc/p2p/certs/ca_cert.pem --token @/root/ci.token cluster nodes
}
list_nodes
on c-1 systemctl stop p2p-node
on c-1 sh -c 'echo damaged >/var/lib/p2p-node/jwt_blacklist.json'
on c-1 systemctl start p2p-node
if list_nodes; then echo "a token is accepted that may be revoked" >&2; exit 1; fi
follow docs/backup.md#revocations-on-disk-were-damaged
list_nodes

echo "==> removal of the package"
on c-1 dpkg --remove p2p-node >/dev/null
on c-1 test -e /etc/p2p/certs/ca_key.pem
echo "everything works as the pages say"
