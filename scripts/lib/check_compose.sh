#!/bin/sh
# check_compose.sh TARGET PROMETHEUS: runs deploy/compose.yaml, without Grafana, on a host of scripts/checks/check_containers.sh. Compose
# builds the image, starts a coordinator, two workers and Prometheus, stops them, removes them, and starts them again.
# Then the image is built from the archive, and must become healthy with a moved socket.
set -eu
cd "$(dirname "$0")/../.."
target=$1 prometheus=$2 work=$(mktemp -d)
# shellcheck source=scripts/lib/images.sh
. scripts/lib/images.sh

compose() { docker compose --file deploy/compose.yaml "$@"; }
# up [OPTION]: starts the services, and waits until all nodes see each other.
up() {
    # shellcheck disable=SC2086  # several services
    quietly compose up "$@" --detach --wait --wait-timeout 180 $services
    for node in coordinator-1 worker-1 worker-2; do
        await "^$node .* alive" compose exec -T worker-2 p2pctl cluster nodes
    done
}
certificate() { compose exec -T worker-1 cat /var/lib/p2p-node/node_cert.pem; }

check_compose() {
    services="coordinator-1 worker-1 worker-2 ${prometheus:+prometheus}"
    echo "==> up"
    up --build
    compose exec -T coordinator-1 p2pctl cluster nodes
    for node in coordinator-1 worker-1 worker-2; do
        [ "$(compose exec -T $node stat --format %u:%g /proc/1)" = 10001:10001 ] || { echo "$node: wrong user" >&2; exit 1; }
    done
    quietly curl --silent --show-error --fail --insecure https://127.0.0.1:8001/readyz
    if [ -n "$prometheus" ]; then
        await '"3"' curl --silent --get --data-urlencode 'query=sum(up{job="p2p"})' http://127.0.0.1:9090/api/v1/query
    fi
    before=$(certificate)

    echo "==> stop"
    quietly compose stop
    for node in coordinator-1 worker-1 worker-2; do
        code=$(docker inspect --format '{{.State.ExitCode}}' "deploy-$node-1")
        [ "$code" = 0 ] || { compose logs $node >&2; echo "$node: exit code $code" >&2; exit 1; }
    done

    echo "==> down, and up again"
    quietly compose down
    up
    [ "$(certificate)" = "$before" ] || { echo "worker-1 has lost its certificate" >&2; exit 1; }
    quietly compose down --volumes
}

# The archive's image must need no compiler, so it is built without the image that has one.
check_archive_image() {
    echo "==> the image from the archive"
    quietly docker image rm "$rust"
    (cd "$work/files" && quietly docker build -f deploy/Dockerfile --build-arg PROGRAMS=archive -t p2p-core .)
    docker run --rm --network none --entrypoint cat p2p-core /usr/local/bin/p2p-node | cmp - "$work/files/bin/p2p-node"
    docker run --rm --network none --entrypoint p2p-node p2p-core --config /etc/p2p/coordinator.yaml --check
}

# await_healthy ARGUMENT...: runs a container with these arguments of `docker run`, until its health check passes.
await_healthy() {
    quietly docker run --detach --name moved --network none --health-interval 1s --tmpfs /var/lib/p2p-node:mode=1777 \
        --env P2PNODE_HTTPS_ENABLED=false --env P2PNODE_BIND_ADDRESS=127.0.0.1 "$@"
    await '^healthy' docker inspect --format '{{.State.Health.Status}} {{json .State.Health.Log}}' moved
    quietly docker rm --force moved
}

# With another user or a read-only root, the node cannot create its socket in /run/p2p.
check_moved_socket() {
    echo "==> the health check follows the socket"
    socket=/var/lib/p2p-node/node.sock
    await_healthy --user 1234 --env P2PNODE_LISTEN_SOCKET=$socket p2p-core
    await_healthy --read-only --env P2PNODE_LISTEN_SOCKET=$socket p2p-core
    await_healthy --read-only --user 1234 --init p2p-core --config /etc/p2p/container.yaml --set listen_socket=$socket
}

images
check_compose
check_archive_image
check_moved_socket
