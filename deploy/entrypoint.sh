#!/bin/sh
# Starts the node in the container image. The arguments are those of p2p-node.
set -eu

# Whether the container brings a worker.yaml of its own, or files that only worker.yaml names.
has_worker_files() {
    ! cmp -s /etc/p2p/worker.yaml /usr/share/p2p-node/worker.yaml || [ -e /etc/p2p/worker.d ] ||
        [ -e /etc/p2p/certs/worker_cert.pem ] || mountpoint -q /etc/p2p/certs || mountpoint -q /etc/p2p
}

if [ "${1:-} ${2:-}" = "--config /etc/p2p/container.yaml" ]; then
    if [ $# = 2 ] && has_worker_files; then
        set -- --config /etc/p2p/worker.yaml
    elif [ -z "${P2PNODE_ADVERTISE_ADDRESSES:-}${P2PNODE_COORDINATOR_ADDRESSES:-}" ]; then
        # Other hosts cannot reach the address of a container.
        export P2PNODE_OUTBOUND_ONLY="${P2PNODE_OUTBOUND_ONLY:-true}"
    fi
fi
exec p2p-node "$@"
