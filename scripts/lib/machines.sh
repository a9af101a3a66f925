# shellcheck shell=sh disable=SC2154  # the caller sets $base and $target
# Sourced by the checks with several hosts, in a network namespace of their own: copies of the Debian in $base, booted by
# systemd-nspawn, or by the command in $nspawn. They are powered off when the script ends.

work=$(mktemp -d)
machines=

# shellcheck disable=SC2317  # called by the trap
stop() {
    # The containers power off on SIGTERM. In turn, because they share control groups, which one would remove under another.
    for pid in $machines; do { kill "$pid" && wait "$pid"; } 2>/dev/null || true; done
    rm -rf "$work"
}
trap stop EXIT
trap 'exit 130' INT TERM

ip link add hosts type bridge
ip address add 10.0.0.254/24 dev hosts
ip link set hosts up

# make NAME NUMBER: creates a host with the address 10.0.0.NUMBER.
make() {
    cp -a "$base" "$work/$1"
    echo "$1" >"$work/$1/etc/hostname"
    # Without the file, systemd would enable all units.
    : >"$work/$1/etc/machine-id"
    printf '[Match]\nName=host0\n[Network]\nAddress=10.0.0.%s/24\nGateway=10.0.0.254\n' "$2" \
        >"$work/$1/etc/systemd/network/10-host0.network"
    systemctl --quiet --root="$work/$1" enable systemd-networkd
    cp "$target"/dist/p2p-node_*.deb "$target"/dist/p2p-core-*.tar.gz "$work/$1/root/"
}

# boot NAME: boots the host and waits until it is up.
boot() {
    "${nspawn:-systemd-nspawn}" --quiet --register=no --keep-unit --network-bridge=hosts --machine="$1" --directory="$work/$1" --boot \
        </dev/null >"$work/$1.log" 2>&1 &
    echo $! >"$work/$1.pid"
    machines="$machines $!"
    await "$1" ^running sh -c 'systemctl is-system-running || systemctl --failed'
}

# on HOST COMMAND...: runs a command on the host as root.
on() {
    scripts/lib/on_host.sh "$work" "$@"
}

# follow PAGE#HEADING...: runs the blocks of these sections on their hosts.
follow() {
    python3 scripts/lib/run_docs.py --hosts "$work" "$@"
}

# install_package HOST: installs the package.
install_package() {
    on "$1" sh -c 'dpkg --install /root/p2p-node_*.deb' >"$work/dpkg" 2>&1 || { cat "$work/dpkg" >&2; return 1; }
}

# await HOST TEXT COMMAND...: repeats the command there until its output contains TEXT, for at most 60 s.
await() {
    at=$1 text=$2 tries=0
    shift 2
    until on "$at" "$@" 2>&1 | tr -s ' ' | grep -q -- "$text"; do
        tries=$((tries + 1))
        if [ $tries -gt 300 ]; then
            echo "$at: no \"$text\" from: $*" >&2
            on "$at" "$@" >&2 || tail -n 20 "$work/$at.log" >&2
            exit 1
        fi
        sleep 0.2
    done
}
