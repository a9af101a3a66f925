#!/bin/sh
# debian.sh FOLDER SUITE PACKAGE...: installs Debian with these packages, unless the folder exists. Needs root and a network.
set -eu
tree=$1 suite=$2
shift 2
[ ! -e "$tree" ] || exit 0
echo "==> Debian in $tree"
rm -rf "$tree.part" && mkdir -p "$tree.part"
# apt installs the packages, because debootstrap resolves no virtual ones.
# shellcheck disable=SC2016  # for the inner shell
{
    unshare --mount debootstrap --variant=minbase "$suite" "$tree.part" &&
        printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$tree.part/usr/sbin/policy-rc.d" &&
        DEBIAN_FRONTEND=noninteractive unshare --mount --pid --fork --root="$tree.part" --mount-proc \
            sh -ec 'apt-get update; apt-get install --yes --no-install-recommends "$@"' sh "$@"
} >"$tree.log" 2>&1 || { tail -n 20 "$tree.log" >&2; exit 1; }
rm -rf "$tree.part"/var/cache/apt/* "$tree.part"/var/lib/apt/lists/* "$tree.part/usr/sbin/policy-rc.d"
mv "$tree.part" "$tree"
