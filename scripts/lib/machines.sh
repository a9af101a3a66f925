# shellcheck shell=sh disable=SC2154  # the caller sets $base and $target
# Sourced by the checks with several hosts, in a network namespace of their own: copies of the Debian in $base, booted by
# harness.machine, through the function in $launcher if that is set. They are powered off when the script ends.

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

# make NAME NUMBER: creates a host with the address 10.0.0.NUMBER.
make() {
    PYTHONPATH=scripts python3 -m harness.machine make "$base" "$work/$1" "$2"
    cp "$target"/dist/p2p-node_*.deb "$target"/dist/p2p-core-*.tar.gz "$work/$1/root/"
}

# boot NAME: boots the host and waits until it is up.
boot() {
    "${launcher:-exec}" env PYTHONPATH=scripts python3 -m harness.machine boot "$work/$1" </dev/null >"$work/$1.log" 2>&1 &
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
