#!/bin/sh
# The health check of the container image: asks the node, over its socket, whether it takes calls.
set -eu

# The image sets P2PNODE_LISTEN_SOCKET, so only that variable or --set can move the socket, and --set takes precedence. The
# first process has the container's arguments, also with `docker run --init`.
socket=${P2PNODE_LISTEN_SOCKET:-}
setting=$(tr '\0' '\n' </proc/1/cmdline | grep -E '^(--set=)?listen_socket=' | tail -n 1)
if [ -n "$setting" ]; then
    socket=${setting#*listen_socket=}
fi

if [ -z "$socket" ]; then
    echo "the health check needs the node's socket; set P2PNODE_LISTEN_SOCKET to a path that this user may write" >&2
    exit 1
fi
exec p2pctl --endpoint "unix:$socket" health --ready
