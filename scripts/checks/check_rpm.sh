#!/bin/sh
# Takes the rpm and the archive in target/dist (scripts/build_release.sh) through their life on hosts with systemd, by the
# commands of the pages: installation, firewalld and ufw, a served call, an upgrade under load, a refused upgrade, and removal.
# The hosts are Debian containers with rpm and dnf, as in check_hosts.sh, so neither SELinux nor the rpm's dependencies are
# tested. Exits with 1 if something is wrong, and leaves nothing running.
#
# Needs what check_hosts.sh needs, and rpmbuild (Debian: rpm).
set -eu
cd "$(dirname "$0")/../.."
case ${1:-} in
    "" | --enclosed) ;;
    -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0"; exit 0 ;;
    *) echo "unknown argument $1; try --help" >&2; exit 2 ;;
esac

target=$(cd "${CARGO_TARGET_DIR:-target}" && pwd)
base=$target/hosts/dnf
scripts/lib/debian.sh "$base" bookworm \
    systemd systemd-sysv dbus libgcc-s1 ca-certificates netbase nftables iproute2 rpm dnf firewalld ufw logrotate curl python3
[ "${1:-}" = --enclosed ] || exec unshare --net scripts/checks/check_rpm.sh --enclosed

# shellcheck source=scripts/lib/machines.sh
. scripts/lib/machines.sh

fail() {
    echo "$1" >&2
    exit 1
}

node_process() {
    on "$1" systemctl show --property=MainPID --value p2p-node
}

# under_load HOST COMMAND...: runs the command, which must restart the node of HOST while w-1 calls c-1 and api-1 without a failure.
under_load() {
    restarted=$1
    shift
    before=$(node_process "$restarted")
    loads=
    for port in 7001 7002; do
        on w-1 python3 /root/echo_load.py $port /root/load-$port &
        loads="$loads $!"
        await w-1 load-$port ls /root
    done
    "$@"
    [ "$(node_process "$restarted")" != "$before" ] || fail "the old process still runs on $restarted"
    on w-1 rm /root/load-7001 /root/load-7002
    for load in $loads; do wait "$load"; done
}

echo "==> the rpm has the files of the Debian package"
rpm=$(echo "$target"/dist/p2p-node-*.rpm)
rpm --query --package --queryformat '[%{FILEMODES:perms} %{FILENAMES}\n]' "$rpm" | sed -n 's/^[-l][^ ]* //p' | sort >"$work/rpm"
dpkg-deb --contents "$target"/dist/p2p-node_*.deb | awk '/^[-l]/ { print substr($6, 2) }' |
    sed 's|^/lib/|/usr/lib/|; s|vendor-completions|site-functions|' | sort | diff "$work/rpm" -

echo "==> the licences are marked"
printf '/usr/share/doc/p2p-node/%s\n' LICENSE THIRD-PARTY-LICENSES.yaml copyright >"$work/licences"
rpm --query --package --licensefiles "$rpm" | diff "$work/licences" -

echo "==> three hosts"
scripts/lib/rpm_requirements.sh "$rpm" "$work/requirements.rpm"
make c-1 1
make w-1 2
make api-1 3
for host in c-1 w-1; do cp "$rpm" "$work/requirements.rpm" scripts/lib/echo_load.py "$work/$host/root/"; done
for host in w-1 api-1; do systemctl --quiet --root="$work/$host" disable firewalld; done
for host in c-1 w-1 api-1; do boot $host; done
for host in c-1 w-1; do on $host rpm --install /root/requirements.rpm; done
follow deploy/README.md#rhel-and-compatible-systems docs/first-cluster.md#create-the-cluster
on w-1 sh -c 'rpm --install --excludedocs /root/p2p-node-*.rpm'
on w-1 test -s /usr/share/doc/p2p-node/LICENSE || fail "an installation without documentation lacks the licence"
on w-1 test ! -e /usr/share/doc/p2p-node/README.md || fail "the documentation is not marked"

echo "==> firewalls are named, and opened"
on w-1 ufw --force enable
on c-1 p2pctl cluster join-token create --node w-1 >"$work/token"
on w-1 p2pctl join - <"$work/token" 2>&1 | grep 'a firewall rejects.*firewall-cmd'
follow docs/networks.md#firewalld docs/networks.md#ufw
on w-1 p2pctl join - <"$work/token"

echo "==> the archive, on a hardened host"
(umask 027 && follow deploy/README.md#from-the-archive)
on c-1 p2pctl cluster join-token create --node api-1 | on api-1 sh -c 'umask 027 && p2pctl join -'

echo "==> calls"
for host in c-1 api-1; do
    on $host systemd-run --quiet --unit=echo systemd-socket-activate --listen=127.0.0.1:7000 --accept --inetd cat
    on $host p2pctl services register "echo.$host" --upstream tcp://127.0.0.1:7000
    on c-1 p2pctl policy allow "echo.$host" --workload shop --user root --nodes w-1 --providers $host
done
await w-1 'echo.api-1 serving' p2pctl services list
on w-1 p2pctl listeners add echo.c-1 --listen 7001
on w-1 p2pctl listeners add echo.api-1 --listen 7002

echo "==> upgrades under load"
# A reinstallation runs the scripts of an upgrade, in the same order.
for host in c-1 w-1; do under_load $host on $host sh -c 'rpm --reinstall /root/p2p-node-*.rpm'; done
on c-1 systemctl is-enabled p2p-node || fail "an upgrade has disabled the unit"
# A new login, which begins in the folder with the archive.
on api-1 sh -c 'rm /run/docs-shell*'
under_load api-1 follow deploy/README.md#from-the-archive deploy/README.md#upgrade-from-the-archive

echo "==> an upgrade that the configuration refuses"
before=$(node_process w-1)
on w-1 sh -c 'echo "prot: 1" >>/etc/p2p/node.yaml'
# The second upgrade must not repeat the error of the first.
for _ in first second; do
    on w-1 sh -c 'rpm --reinstall /root/p2p-node-*.rpm >/root/upgrade.log 2>&1'
    on w-1 grep 'the old one keeps running' /root/upgrade.log
    [ "$(on w-1 grep -cw prot /root/upgrade.log)" = 1 ] || fail "the upgrade does not name the wrong key exactly once"
done
[ "$(node_process w-1)" = "$before" ] || fail "a release that cannot start has replaced the running one"

echo "==> logs are rotated, and alerts find the manual"
for host in c-1 api-1; do
    on $host p2pctl config set audit_log /var/log/p2p/audit.jsonl --reload
    on $host systemctl restart p2p-node
    on $host p2pctl services drain "echo.$host"
    on $host logrotate --force /etc/logrotate.d/p2p-node
    on $host test -s /var/log/p2p/audit.jsonl.1
done
runbook=$(on api-1 grep -o -m 1 'file://[^#]*' /usr/local/share/p2p-node/prometheus/alerts.yml)
on api-1 test -f "${runbook#file://}"

echo "==> removal"
on c-1 dnf --assumeyes remove p2p-node
await api-1 'c-1 coordinator left' p2pctl cluster nodes
on c-1 sh -ec '! test -e /usr/bin/p2p-node && ! test -e /usr/share/doc/p2p-node && ! test -e /usr/share/p2p-node'
on c-1 ls /etc/p2p/certs/ca_key.pem /etc/p2p/node.yaml /var/lib/p2p-node/identity_state.json
on w-1 sh -ec 'systemctl mask p2p-node; rpm --erase p2p-node'
for host in c-1 w-1; do
    on $host test ! -L /etc/systemd/system/multi-user.target.wants/p2p-node.service || fail "the unit is still enabled on $host"
done
echo "the rpm and the archive work as the pages say"
