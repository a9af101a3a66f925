#!/bin/sh
# check_release.sh DIRECTORY VERSION: checks the files that build_release.sh has left in DIRECTORY. Their checksums must be
# right, and the archive and the package must each have this VERSION and the notices of its libraries, need at most glibc 2.34,
# and start a cluster that routes a call. The rpm must have the same programs.
#
# Needs dpkg-deb, rpm, objdump, and the ports from 8000 to 8003 on loopback.
set -eu
[ $# = 2 ] || { sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0" >&2; exit 2; }
cd "$1"
version=$2
# That of RHEL 9. Ubuntu 22.04 has 2.35.
glibc_max=2.34
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

sha256sum --check SHA256SUMS
mkdir "$work/archive"
tar --extract --gzip --file "p2p-core-$version"-*.tar.gz --directory "$work/archive" --strip-components 1
dpkg-deb --extract "p2p-node_$version"_*.deb "$work/package"
rpm --query --package --queryformat '[%{FILEDIGESTS}  .%{FILENAMES}\n]' "p2p-node-$version"-*.rpm | grep ' ./usr/bin/' |
    (cd "$work/package" && sha256sum --check)
for notices in "$work/archive" "$work/package/usr/share/doc/p2p-node"; do
    # The files of quick_cache and encoding_rs have unusual names.
    for text in 'Mozilla Public License' 'file: "LICENCE.md"' 'file: "LICENSE-WHATWG"'; do
        grep -q "$text" "$notices/THIRD-PARTY-LICENSES.yaml" || { echo "the notices in $notices lack $text" >&2; exit 1; }
    done
done
for root in "$work/archive" "$work/package/usr"; do
    objdump -T "$root"/bin/* >"$work/symbols"
    glibc=$({ echo $glibc_max; sed -n 's/.*GLIBC_\([0-9.]*\).*/\1/p' "$work/symbols"; } | sort -V | tail -n 1)
    [ "$glibc" = $glibc_max ] || { echo "the binaries in $root need glibc $glibc, not $glibc_max" >&2; exit 1; }
    # `dev` runs the node that is built into p2pctl, so the daemon is started by itself, too.
    "$root/bin/p2pctl" dev --once --dir "$root/dev"
    "$root/bin/p2p-node" --config "$root/dev/coordinator-1/config.yaml" &
    coordinator=$!
    "$root/bin/p2p-node" --config "$root/dev/worker-1/config.yaml" &
    worker=$!
    export P2PCTL_ENDPOINT=127.0.0.1:8001 P2PCTL_CA="$root/dev/certs/ca_cert.pem"
    export P2PCTL_CERT="$root/dev/certs/admin_cert.pem" P2PCTL_KEY="$root/dev/certs/admin_key.pem"
    routed=false
    for _ in $(seq 30); do
        sleep 1
        if "$root/bin/p2pctl" rpc call p2p.v1.SystemService/Echo --node worker-1; then routed=true && break; fi
    done
    kill "$coordinator" "$worker"
    wait
    "$routed" || { echo "the nodes in $root routed no call" >&2; exit 1; }
done
echo "the archive and the packages of $version work"
