#!/bin/sh
# Builds the files of a release for this machine's platform, in target/dist: an archive with both binaries, their manual
# pages and completions, configuration, units and documentation; a Debian package with the same content; and SHA256SUMS of
# both.
#
#   target/dist/p2p-core-VERSION-ARCH-linux.tar.gz
#   target/dist/p2p-node_VERSION_ARCH.deb           (if dpkg-deb is installed)
#
# p2p-node is built by build_optimized.sh, which takes three builds. If that lacks a tool, this fails.
#
# The archive is reproducible, byte for byte, if the toolchain builds the same binaries: its timestamps are those of the last
# commit. Only a plain build does, since no two profiles are the same. The binaries need at least the glibc version of the
# machine that built them.
#
# Arguments: --plain (no profile-guided optimization), --no-build (use the existing binaries of a plain build), --debug (use
# the debug profile, compress quickly, and leave out the libraries' notices; only for tests), --out DIR (instead of target/dist)
set -eu
# The content must not depend on who packs it.
umask 022
cd "$(dirname "$0")/.."

build=yes
optimize=yes
profile=release
level=9
dist=${CARGO_TARGET_DIR:-target}/dist
while [ $# -gt 0 ]; do
    case $1 in
        --plain) optimize=no ;;
        --no-build) build=no optimize=no ;;
        --debug) profile=debug optimize=no level=1 ;;
        --out) dist=$2; shift ;;
        -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0"; exit 0 ;;
        *) echo "unknown argument $1; try --help" >&2; exit 2 ;;
    esac
    shift
done

# build_optimized.sh makes its own plain build, with other features.
if [ "$build" = yes ] && [ $optimize = no ]; then
    set --
    [ $profile = debug ] || set -- --release
    cargo build "$@" --locked -p p2p-node -p p2pctl --bins
fi
bin=${CARGO_TARGET_DIR:-target}/$profile
node=$bin/p2p-node
if [ $optimize = yes ]; then
    node=$(scripts/build_optimized.sh) || { echo "the optimized build failed; --plain packs a slower node" >&2; exit 1; }
fi
version=$("$node" --version | cut -d ' ' -f 2)
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || date +%s)
export SOURCE_DATE_EPOCH
rm -f "$dist"/p2p-core-*.tar.gz "$dist"/p2p-node_*.deb
mkdir -p "$dist"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# --- Archive ---------------------------------------------------------------------------------------------------

name=p2p-core-$version-$(uname -m)-linux
root=$work/$name
install -d "$root/bin" "$root/config"
install -m 0755 "$node" "$bin/p2pctl" "$root/bin/"
strip "$root/bin/p2p-node" "$root/bin/p2pctl"
# The layout of /usr/local: `cp -r bin share /usr/local`.
share=$root/share
install -d "$share/bash-completion/completions" "$share/zsh/site-functions" "$share/fish/vendor_completions.d"
"$bin/p2pctl" man --out "$share/man/man1" >/dev/null
gzip --no-name --best "$share"/man/man1/*.1
"$bin/p2pctl" completions bash >"$share/bash-completion/completions/p2pctl"
"$bin/p2pctl" completions zsh >"$share/zsh/site-functions/_p2pctl"
"$bin/p2pctl" completions fish >"$share/fish/vendor_completions.d/p2pctl.fish"
# Slim images drop /usr/share/doc, so no program may load a file from there.
install -D -m 0644 -t "$share/p2p-node/prometheus" deploy/prometheus/alerts.yml deploy/prometheus/rules.yml \
    deploy/prometheus/prometheus.yml
sed 's|/usr/share/|/usr/local/share/|' deploy/prometheus/local.yml >"$share/p2p-node/prometheus/local.yml"
install -m 0644 config/coordinator.yaml config/worker.yaml "$root/config/"
install -m 0644 README.md ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md SECURITY.md LICENSE "$root/"
[ $profile = debug ] || scripts/notices.sh >"$root/THIRD-PARTY-LICENSES.yaml"
cp -r docs "$root/docs"
cp -r deploy "$root/deploy"
cp "$share/p2p-node/prometheus/local.yml" "$root/deploy/prometheus/"
install -d "$root/proto"
cp -r proto/p2p proto/grpc "$root/proto/"
chmod -R u+rwX,go+rX,go-w "$root"
find "$root" -exec touch --no-dereference --date="@$SOURCE_DATE_EPOCH" {} +
tar --create --sort=name --owner=0 --group=0 --numeric-owner --directory "$work" "$name" |
    gzip --no-name -$level >"$dist/$name.tar.gz"

# --- Debian package --------------------------------------------------------------------------------------------

if command -v dpkg-deb >/dev/null; then
    tree=$work/deb
    doc=$tree/usr/share/doc/p2p-node
    install -d "$tree/DEBIAN" "$tree/usr/bin" "$doc/examples" \
        "$tree/lib/systemd/system" "$tree/usr/lib/sysusers.d" "$tree/usr/lib/tmpfiles.d"
    install -m 0755 "$root/bin/p2p-node" "$root/bin/p2pctl" "$tree/usr/bin/"
    cp -r "$share"/* "$tree/usr/share/"
    cp deploy/prometheus/local.yml "$tree/usr/share/p2p-node/prometheus/"
    # Where Debian's zsh looks for the completions of packages.
    mv "$tree/usr/share/zsh/site-functions" "$tree/usr/share/zsh/vendor-completions"
    install -m 0644 deploy/systemd/p2p-node.service "$tree/lib/systemd/system/"
    install -m 0644 deploy/systemd/p2p-node.sysusers.conf "$tree/usr/lib/sysusers.d/p2p-node.conf"
    install -m 0644 deploy/systemd/p2p-node.tmpfiles.conf "$tree/usr/lib/tmpfiles.d/p2p-node.conf"
    install -D -m 0644 deploy/package/logrotate "$tree/etc/logrotate.d/p2p-node"
    install -D -m 0644 deploy/package/needrestart "$tree/etc/needrestart/conf.d/p2p-node.conf"
    printf '%s\n' /etc/logrotate.d/p2p-node /etc/needrestart/conf.d/p2p-node.conf >"$tree/DEBIAN/conffiles"
    install -m 0644 config/coordinator.yaml config/worker.yaml "$doc/examples/"
    # Configurations that were copied from 0.6.0 load their rules from here.
    cp -r deploy/prometheus deploy/grafana "$doc/examples/"
    install -m 0644 README.md ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md SECURITY.md "$doc/"
    install -D -m 0644 deploy/README.md "$doc/deploy/README.md"
    install -m 0644 LICENSE "$doc/copyright"
    ln -s copyright "$doc/LICENSE"
    [ $profile = debug ] || install -m 0644 "$root/THIRD-PARTY-LICENSES.yaml" "$doc/"
    gzip --no-name --best <CHANGELOG.md >"$doc/changelog.gz"
    cp -r docs "$root/proto" "$doc/"
    install -m 0755 deploy/package/postinst deploy/debian/prerm deploy/debian/postrm "$tree/DEBIAN/"
    # The newest glibc symbol version that the binaries need.
    glibc=$(objdump -T "$tree/usr/bin/p2p-node" "$tree/usr/bin/p2pctl" | sed -n 's/.*GLIBC_\([0-9.]*\).*/\1/p' |
        sort -Vu | tail -n 1)
    cat >"$tree/DEBIAN/control" <<CONTROL
Package: p2p-node
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: The P2P Core authors <p2p-core@localhost>
Installed-Size: $(du -sk "$tree/usr" "$tree/lib" | awk '{ sum += $1 } END { print sum }')
Depends: libc6 (>= $glibc), libgcc-s1, systemd (>= 247)
Recommends: ca-certificates
Suggests: logrotate
Section: net
Priority: optional
Description: services find and call each other over gossip and mutual TLS
 The daemon p2p-node, one for each host, and its command-line client p2pctl.
 Nodes find each other by gossip, prove who they are with certificates, and
 pass gRPC calls, HTTP requests and TCP connections to a node that serves them.
CONTROL
    chmod -R u+rwX,go+rX,go-w "$tree"
    find "$tree" -exec touch --no-dereference --date="@$SOURCE_DATE_EPOCH" {} +
    set --
    [ $profile = release ] || set -- -Znone
    dpkg-deb "$@" --build --root-owner-group "$tree" "$dist" >&2
fi

(cd "$dist" && sha256sum p2p-* >SHA256SUMS)
cat "$dist/SHA256SUMS"
