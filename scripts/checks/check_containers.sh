#!/bin/sh
# Runs the image, deploy/compose.yaml and docs/containers.md with a real Docker and Podman, and the package in target/dist
# (scripts/build_release.sh). Two Compose projects and a rootless Podman container on web-1 must each reach their own PostgreSQL,
# HTTP and gRPC services on c-1 by name, and no others: beside published ports with the same numbers, on a shared network, with
# swapped subnets, after a reboot, and across a restart of the node. Exits with 1 if something is wrong, and leaves nothing running.
#
# Needs root, and the programs of scripts/checks/check_hosts.sh. The hosts are Debian 13 under systemd-nspawn, in a network of their own.
# The first run downloads them into target/containers; no image registry is needed.
set -eu
cd "$(dirname "$0")/../.."
target=$(mkdir -p "${CARGO_TARGET_DIR:-target}/containers" && cd "${CARGO_TARGET_DIR:-target}" && pwd)
base=$target/containers/host
case ${1:-} in
    "")
        # shellcheck source=scripts/lib/images.sh
        . scripts/lib/images.sh
        scripts/lib/debian.sh "$base" trixie systemd systemd-sysv dbus dbus-user-session libpam-systemd ca-certificates iptables \
            nftables iproute2 procps curl docker.io docker-cli docker-buildx docker-compose podman passt uidmap postgresql \
            python3-grpcio
        scripts/lib/debian.sh "$target/containers/app" trixie postgresql-client python3-grpcio redis-server
        prepare_images
        exec unshare --net --mount scripts/checks/check_containers.sh --enclosed "$prometheus"
        ;;
    --enclosed) prometheus=$2 ;;
    -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0"; exit 0 ;;
    *) echo "unknown argument $1; try --help" >&2; exit 2 ;;
esac

# shellcheck source=scripts/lib/machines.sh
. scripts/lib/machines.sh
# Debian 13 needs version 2 of control groups, and Docker a group that no other host shares.
umount --recursive /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
cgroups=/sys/fs/cgroup/p2p-check-$$
trap 'stop; find "$cgroups" -depth -type d -delete' EXIT
launcher=nspawn_with_containers
# shellcheck disable=SC2317  # called by boot
nspawn_with_containers() {
    mkdir -p "$cgroups"
    echo 0 >"$(mktemp -d "$cgroups/XXXX")/cgroup.procs"
    SYSTEMD_NSPAWN_API_VFS_WRITABLE=network SYSTEMD_SECCOMP=0 exec "$@" \
        --bind-ro="$PWD:/src" --bind-ro="$target:/target" --bind=/proc:/run/host/proc --bind=/sys:/run/host/sys
}

# block FILE: prints the block of the pages that has this file name.
block() { awk -v name="$1" '/^```/ { is_inside = $2 == name; next } is_inside' docs/containers.md docs/deploys.md docs/alternatives.md; }
# project NAME ARGUMENT...: runs Compose on web-1.
project() {
    folder=$1
    shift
    on web-1 docker compose --progress quiet --project-directory "/root/$folder" "$@"
}
# rootless ARGUMENT...: runs Podman on web-1 as the user `report`.
rootless() { on web-1 systemd-run --machine=report@ --user --quiet --pipe --wait podman "$@"; }
sql() { on c-1 runuser -u postgres -- psql --quiet --tuples-only --no-align --command "$1"; }
# expect WHAT FOUND WANTED
expect() { [ "$2" = "$3" ] || { printf '%s:\n%s\ninstead of:\n%s\n' "$1" "$2" "$3" >&2; exit 1; }; }

# reaches WHO WANTED COMMAND...: runs `/app reach` in the container of the command. It must succeed, even if it reaches nothing.
reaches() {
    who=$1 wanted=$2
    shift 2
    found=$("$@" /app reach)
    expect "$who reaches" "$found" "$wanted"
}
# names: prints each name of web-1 as NAME:VIRTUAL_IP.
names() { awk '/^247\./ { print $2 ":" $1 }' "$work/web-1/etc/hosts"; }

each_reaches_only_its_own() {
    for port in 5432 80 50051; do await web-1 '^published$' curl --silent "http://10.0.0.2:$port/name"; done
    for name in shop wiki; do reaches $name "$name: tcp http grpc" project $name exec -T app; done
    # A machine with version 1 of control groups has no controller to spare for a limit.
    reaches Podman "report: tcp http grpc" rootless run --rm --pids-limit 0 shop-app
    # shellcheck disable=SC2046  # one argument for each name
    reaches docker0 "" on web-1 docker run --rm $(names | sed 's/^/--add-host=/') shop-app
}
subnet() { on web-1 ip -oneline -4 address show "$1" | awk '{print $4}'; }

make c-1 1
make web-1 2
on_web=$work/web-1/root
# As udev does on a real host, for rootless Podman.
echo "z /dev/net/tun 0666" >"$work/web-1/etc/tmpfiles.d/tun.conf"
# A container will publish PostgreSQL's port.
echo disabled >"$work/web-1/etc/postgresql/17/main/start.conf"
boot c-1
boot web-1
cp "$work/c-1.pid" "$work/db-1.pid"
echo "==> the image and compose.yaml"
# An installed Prometheus lies outside the folders that the hosts share.
[ -z "$prometheus" ] || cp "$prometheus" "$on_web/prometheus"
on web-1 /src/scripts/lib/check_compose.sh /target "${prometheus:+/root/prometheus}"

echo "==> a cluster with servers"
install_package c-1
install_package web-1
on c-1 p2pctl init --cluster-id shop >/dev/null
on c-1 p2pctl cluster join-token create --node web-1 | on web-1 p2pctl join - >/dev/null
on c-1 sh -c 'echo host all all samehost scram-sha-256 >>/etc/postgresql/17/main/pg_hba.conf'
on c-1 systemctl reload postgresql
sql "create user shop superuser password 'secret'"
sql "create table writes (what text)"
on c-1 systemd-run --quiet python3 /src/scripts/samples/container_app.py serve
on c-1 p2pctl services register db.orders --upstream tcp://127.0.0.1:5432

echo "==> the page"
install scripts/samples/container_app.py "$work/app"
tar --create --directory "$target/containers/app" . --directory "$work" app >"$on_web/app.tar"
on web-1 docker import --change 'CMD ["/app", "idle"]' --change 'ENV PGPASSWORD=secret' app.tar shop-app >/dev/null
on web-1 docker import --change 'CMD ["/app", "serve"]' app.tar shop-api >/dev/null
mkdir "$on_web/shop" "$on_web/wiki" "$on_web/api" "$on_web/jobs"
block shop/compose.yaml >"$on_web/shop/compose.yaml"
block shop/compose.yaml | sed 's/br-shop/br-wiki/' >"$on_web/wiki/compose.yaml"
block api/compose.yaml >"$on_web/api/compose.yaml"
block jobs/compose.yaml >"$on_web/jobs/compose.yaml"
on web-1 useradd --create-home report
on web-1 systemd-run --quiet --wait loginctl enable-linger report
follow docs/containers.md#connect-a-container-to-a-service docs/containers.md#podman
project shop up --detach
# shellcheck disable=SC2016  # the container's variable
expect "the page's client" "$(project shop exec -T app sh -c 'psql "$DATABASE_URL" -Atc "select 7"')" 7

echo "==> an existing URL"
follow docs/names.md#keep-your-existing-urls
mkdir "$on_web/existing"
block shop/compose.yaml | sed 's/db.orders.p2p.internal/db.internal/' >"$on_web/existing/compose.yaml"
project shop down
project existing up --detach
# shellcheck disable=SC2016  # the container's variable
expect "the client with its own name" "$(project existing exec -T app sh -c 'psql "$DATABASE_URL" -Atc "select 7"')" 7
project existing down
rootless import --change 'ENV PGPASSWORD=secret' - shop-app <"$on_web/app.tar" >/dev/null 2>&1

echo "==> ten deploys of Redis under load"
on web-1 docker import --change 'CMD ["redis-server", "--protected-mode", "no", "--enable-debug-command", "yes"]' \
    app.tar redis >/dev/null
mkdir "$on_web/cache"
block compose.yaml >"$on_web/cache/compose.yaml"
project cache up --detach --wait
on web-1 p2pctl services register cache --upstream redis://127.0.0.1 --yes
on c-1 sh -ec "
    p2pctl listeners add cache --listen 16379 --protocol tcp
    p2pctl policy allow cache --workload local --user root --nodes c-1 --providers web-1
    { p2pctl policy get && echo 'routes: [{methods: [cache/*], queue_timeout: 30s}]'; } | p2pctl policy apply -" >/dev/null
on c-1 python3 /src/scripts/samples/redis_load.py 16379 >"$work/load" &
load=$!
for _ in $(seq 10); do
    on web-1 p2pctl services deploy cache --drain-wait 30s -- \
        docker compose --progress quiet --project-directory /root/cache up --detach --wait --force-recreate >/dev/null
done
on c-1 touch stop
wait $load
grep '^[1-9].*, 0 failed' "$work/load" || expect "the requests" "$(cat "$work/load")" "0 failed"
on c-1 p2pctl listeners remove cache >/dev/null
on web-1 p2pctl services deregister cache --yes >/dev/null
project cache down

echo "==> each project reaches only its own services"
for name in shop wiki report; do
    caller="--interface br-$name"
    [ $name != report ] || caller="--user report"
    on c-1 sh -ec "
        p2pctl services register db.$name --upstream tcp://127.0.0.1:5432
        p2pctl services register $name-web --upstream http://127.0.0.1:8080 --protocol http
        p2pctl services register $name.Who --upstream http://127.0.0.1:50051 --no-reflection
        for service in db.$name $name-web $name.Who; do
            p2pctl policy allow \$service --workload $name $caller --nodes 'web-*' --providers c-1 --by-name
        done" >"$work/allow" 2>&1 || { cat "$work/allow" >&2; exit 1; }
done
# Each project can resolve all names, so only the policy keeps it from the services of the others.
for name in shop wiki; do
    echo "services: {app: {extra_hosts: [$(names | sed 's/.*/"&"/' | paste -sd ,)]}}" >"$on_web/$name/compose.override.yaml"
    project $name up --detach
done
on web-1 docker run --detach --name published --hostname published --restart unless-stopped \
    --publish 5432:8080 --publish 80:8080 --publish 50051:8080 shop-api >/dev/null
each_reaches_only_its_own

echo "==> a neighbour routes a name to web-1"
virtual_ip=$(names | sed -n 's/^shop-web\.p2p\.internal://p')
# In the table of c-1's own guard route, which would otherwise win.
on c-1 ip route add "$virtual_ip" via 10.0.0.2 table local
found=$(on c-1 curl --silent --max-time 3 --write-out '%{errormsg}' "http://$virtual_ip/" || true)
expect "the neighbour's request" "${found% after *}" "Connection timed out"
on c-1 ip route delete "$virtual_ip" table local

echo "==> a network that both projects share"
# in_network PROJECT COMMAND...: runs a program of web-1 in the network namespace of the project's container.
in_network() {
    pid=$(on web-1 docker inspect --format '{{.State.Pid}}' "$1-app-1")
    shift
    on web-1 nsenter --target "$pid" --net "$@"
}
on web-1 docker network create --subnet 192.168.77.0/24 zz-proxy >/dev/null
on web-1 docker network connect --ip 192.168.77.2 zz-proxy shop-app-1
on web-1 docker network connect --ip 192.168.77.3 zz-proxy wiki-app-1
each_reaches_only_its_own
# With NET_ADMIN, wiki could add this route itself. Its packets then arrive on the bridge of shop.
in_network wiki ip route add 247.128.0.0/10 via 192.168.77.2
in_network shop sysctl --quiet net.ipv4.ip_forward=1
reaches "wiki, through shop," "" project wiki exec -T app
forwarded=$(in_network shop nstat --ignore --noupdate --zeros IpForwDatagrams | awk '/^Ip/ { print $2 }')
[ "$forwarded" -gt 0 ] || { echo "shop has forwarded no packet of wiki" >&2; exit 1; }
for name in shop wiki; do on web-1 docker network disconnect zz-proxy $name-app-1; done
on web-1 docker network rm zz-proxy >/dev/null

echo "==> a port in place of a name"
on web-1 p2pctl listeners add db.orders --listen 0.0.0.0:15432 >/dev/null 2>&1
# ask_at HOST COMMAND...: prints PostgreSQL's response to the command's psql at that port, or "denied".
ask_at() {
    url=postgresql://shop:secret@$1:15432/postgres
    shift
    "$@" psql "$url" -Atc 'select 7' 2>/dev/null || echo denied
}
expect "shop at its bridge" "$(ask_at "$(subnet br-shop | cut -d / -f 1)" project shop exec -T app)" 7
expect "wiki at its bridge" "$(ask_at "$(subnet br-wiki | cut -d / -f 1)" project wiki exec -T app)" denied
expect "a neighbour" "$(ask_at 10.0.0.2 on c-1)" denied

echo "==> with swapped subnets"
for order in "shop wiki" "wiki shop"; do
    before=$(subnet br-shop)
    project shop down
    project wiki down
    # Docker then deals its subnets from the start.
    on web-1 systemctl restart docker
    for name in $order; do project "$name" up --detach; done
done
expect "the subnet of wiki" "$(subnet br-wiki)" "$before"
each_reaches_only_its_own

echo "==> a restart of the node during a transaction"
# shellcheck disable=SC2016  # the container's variable
{
    echo "begin; insert into writes values ('transaction');"
    await c-1 1 runuser -u postgres -- psql -Atc "select count(*) from pg_stat_activity where state = 'idle in transaction'"
    on web-1 systemctl restart p2p-node </dev/null
    echo "commit;"
} | project shop exec -T app sh -c 'psql "$DATABASE_URL" --quiet --set ON_ERROR_STOP=1'
expect "the transaction" "$(sql "select count(*) from writes where what = 'transaction'")" 1

echo "==> a reboot"
sql "delete from writes"
kill "$(cat "$work/web-1.pid")"
wait "$(cat "$work/web-1.pid")"
expect "the last write" "$(sql "select what from writes")" stop
boot web-1
await c-1 start runuser -u postgres -- psql -Atc "select what from writes"
each_reaches_only_its_own

echo "==> a mounted /run/p2p"
on web-1 docker run --detach --name tools --user root --volume /run/p2p:/run/p2p --entrypoint sleep p2p-core infinity >/dev/null
on web-1 systemctl stop p2p-node
on web-1 systemctl start p2p-node
on web-1 docker exec tools p2pctl health --ready
on web-1 docker rm --force tools >/dev/null

echo "==> replicas of a server"
project api up --detach
follow docs/containers.md#register-a-server-in-a-container
on c-1 p2pctl policy allow shop-api --workload local --user root --nodes c-1 --providers web-1 >/dev/null 2>&1
on c-1 p2pctl listeners add shop-api --listen 18080 >/dev/null 2>&1
await c-1 '^3$' sh -c 'curl --silent "http://127.0.0.1:18080/name?[1-30]" | sort -u | wc -l'

echo "==> a node as a sidecar, twice"
follow docs/alternatives.md#run-a-node-as-a-sidecar
for _ in first second; do
    project jobs up --detach --wait
    expect "the sidecar's client" "$(project jobs exec -T app psql -h 127.0.0.1 -p 15432 -U shop postgres -Atc 'select 7')" 7
    project jobs down
done

echo "==> a container that was set up for worker.yaml"
on c-1 p2pctl cluster join-token create --node worker >"$on_web/token" 2>/dev/null
# p2pctl closes a file with a secret to other users, and the image has a user of its own.
chown 10001 "$on_web/token"
worker() {
    on web-1 docker run --detach --name worker --network host --volume certs:/etc/p2p/certs --volume /root/token:/token \
        --env P2PNODE_JOIN_TOKEN_FILE=/token --env 'P2PNODE_COORDINATOR_ADDRESSES=["10.0.0.1:8001"]' p2p-core "$@" >/dev/null
    await c-1 'worker worker alive 10.0.0.2:8002' p2pctl cluster nodes
    on web-1 docker exec worker cat /etc/p2p/certs/worker_cert.pem
    on web-1 sh -c 'docker stop worker && docker rm worker' >/dev/null
    await c-1 'worker worker left' p2pctl cluster nodes
}
before=$(worker --config /etc/p2p/worker.yaml)
after=$(worker)
expect "its certificate" "$after" "$before"
echo "everything works"
