#!/bin/sh
# on_host.sh DIRECTORY HOST COMMAND...: runs a command as root on a host that scripts/checks/check_hosts.sh has booted, with its files in
# DIRECTORY.
set -eu
machine=$(cat "$1/$2.pid")
shift 2
# The first process of the container.
first=$(pgrep --oldest --parent "$machine")
exec nsenter --target "$first" --mount --uts --ipc --net --pid --cgroup --root --wd \
    env --chdir=/root -i PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TERM=dumb "$@"
