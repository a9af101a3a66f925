#!/bin/sh
# Builds the files of a release for this machine's platform, in target/dist: an archive with both binaries, their manual
# pages and completions, configuration, units and documentation; a Debian package and an rpm with the same content; and
# SHA256SUMS of all.
#
#   target/dist/p2p-core-VERSION-ARCH-linux.tar.gz
#   target/dist/p2p-node_VERSION_ARCH.deb           (if dpkg-deb is installed)
#   target/dist/p2p-node-VERSION-1.ARCH.rpm         (if rpmbuild is installed)
#
# p2p-node is built by build_optimized.sh, which takes three builds. If that lacks a tool, this fails.
#
# The archive is reproducible, byte for byte, if the toolchain builds the same binaries: its timestamps are those of the last
# commit. Only a plain build does, since no two profiles are the same. The binaries need at least the glibc version of the
# machine that built them.
#
# Arguments: --plain (no profile-guided optimization), --no-build (use the existing binaries of a plain build), --debug (use
# the debug profile, compress quickly, and leave out the rpm and the libraries' notices; only for tests), --out DIR (instead
# of target/dist)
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
rm -f "$dist"/p2p-core-*.tar.gz "$dist"/p2p-node_*.deb "$dist"/p2p-node-*.rpm
mkdir -p "$dist"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

summary="services find and call each other over gossip and mutual TLS"
description="The daemon p2p-node, one for each host, and its command-line client p2pctl.
Nodes find each other by gossip, prove who they are with certificates, and
pass gRPC calls, HTTP requests and TCP connections to a node that serves them."

# settle FOLDER: gives its files modes and times that do not depend on the checkout.
settle() {
    chmod -R u+rwX,go+rX,go-w "$1"
    find "$1" -exec touch --no-dereference --date="@$SOURCE_DATE_EPOCH" {} +
}

# --- The installed files, from which all three are made ----------------------------------------------------------

tree=$work/tree
share=$tree/usr/share
doc=$share/doc/p2p-node
install -D -m 0755 -t "$tree/usr/bin" "$node" "$bin/p2pctl"
strip "$tree/usr/bin/p2p-node" "$tree/usr/bin/p2pctl"
install -D -m 0644 -t "$tree/usr/lib/systemd/system" deploy/systemd/*.service deploy/systemd/*.socket
install -D -m 0644 -t "$tree/usr/lib/systemd/network" deploy/network/00-p2p-names.network
install -D -m 0644 -t "$tree/usr/lib/NetworkManager/conf.d" deploy/network/p2p-names.conf
install -D -m 0644 deploy/systemd/p2p-node.sysusers.conf "$tree/usr/lib/sysusers.d/p2p-node.conf"
install -D -m 0644 deploy/systemd/p2p-node.tmpfiles.conf "$tree/usr/lib/tmpfiles.d/p2p-node.conf"
install -D -m 0644 deploy/package/logrotate "$tree/etc/logrotate.d/p2p-node"
install -D -m 0644 deploy/package/needrestart "$tree/etc/needrestart/conf.d/p2p-node.conf"

install -d "$share/bash-completion/completions" "$share/zsh/site-functions" "$share/fish/vendor_completions.d"
"$bin/p2pctl" man --out "$share/man/man1" >/dev/null
gzip --no-name --best "$share"/man/man1/*.1
"$bin/p2pctl" completions bash >"$share/bash-completion/completions/p2pctl"
"$bin/p2pctl" completions zsh >"$share/zsh/site-functions/_p2pctl"
"$bin/p2pctl" completions fish >"$share/fish/vendor_completions.d/p2pctl.fish"
# Slim images drop /usr/share/doc, so no program may load a file from there.
install -D -m 0644 -t "$share/p2p-node/prometheus" deploy/prometheus/alerts.yml deploy/prometheus/rules.yml \
    deploy/prometheus/prometheus.yml deploy/prometheus/local.yml

install -D -m 0644 -t "$doc" README.md ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md SECURITY.md
install -D -m 0644 deploy/README.md "$doc/deploy/README.md"
install -m 0644 LICENSE "$doc/copyright"
ln -s copyright "$doc/LICENSE"
[ $profile = debug ] || scripts/notices.sh >"$doc/THIRD-PARTY-LICENSES.yaml"
gzip --no-name --best <CHANGELOG.md >"$doc/changelog.gz"
cp -r docs "$doc/"
install -d "$doc/proto"
cp -r proto/p2p proto/grpc "$doc/proto/"
install -D -m 0644 -t "$doc/examples" config/coordinator.yaml config/worker.yaml
cp -r deploy/grafana "$doc/examples/"
settle "$tree"

# --- Archive ---------------------------------------------------------------------------------------------------

name=p2p-core-$version-$(uname -m)-linux
root=$work/$name
install -d "$root"
# bin and share have the layout of /usr/local.
cp -a "$tree/usr/bin" "$share" "$root/"
install -D -m 0644 -t "$root/config" config/coordinator.yaml config/worker.yaml config/container.yaml
install -m 0644 README.md ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md SECURITY.md LICENSE "$root/"
[ $profile = debug ] || cp "$doc/THIRD-PARTY-LICENSES.yaml" "$root/"
cp -r docs deploy "$doc/proto" "$root/"
# Prometheus's files name the rules and the manual by their paths.
for folder in share/p2p-node deploy; do
    sed -i 's|/usr/share/|/usr/local/share/|' "$root/$folder"/prometheus/*.yml
done
settle "$root"
tar --create --sort=name --owner=0 --group=0 --numeric-owner --directory "$work" "$name" |
    gzip --no-name -$level >"$dist/$name.tar.gz"

# --- Debian package --------------------------------------------------------------------------------------------

if command -v dpkg-deb >/dev/null; then
    deb=$work/deb
    cp -a "$tree" "$deb"
    # Where Debian has the units and the completions of packages.
    install -d "$deb/lib"
    mv "$deb/usr/lib/systemd" "$deb/lib/"
    mv "$deb/usr/share/zsh/site-functions" "$deb/usr/share/zsh/vendor-completions"
    install -D -m 0755 -t "$deb/DEBIAN" deploy/package/postinst deploy/package/prerm deploy/package/postrm
    find "$deb/etc" -type f -printf '/etc/%P\n' | sort >"$deb/DEBIAN/conffiles"
    # The newest glibc symbol version that the binaries need.
    glibc=$(objdump -T "$deb/usr/bin/p2p-node" "$deb/usr/bin/p2pctl" | sed -n 's/.*GLIBC_\([0-9.]*\).*/\1/p' |
        sort -Vu | tail -n 1)
    cat >"$deb/DEBIAN/control" <<CONTROL
Package: p2p-node
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: The P2P Core authors <p2p-core@localhost>
Installed-Size: $(du -sk "$deb/usr" "$deb/lib" | awk '{ sum += $1 } END { print sum }')
Depends: libc6 (>= $glibc), libgcc-s1, systemd (>= 247), iproute2, nftables
Recommends: ca-certificates
Suggests: logrotate
Section: net
Priority: optional
Description: $summary
$(echo "$description" | sed 's/^/ /')
CONTROL
    settle "$deb"
    set --
    [ $profile = release ] || set -- -Znone
    dpkg-deb "$@" --build --root-owner-group "$deb" "$dist" >&2
fi

# --- rpm -------------------------------------------------------------------------------------------------------

if [ $profile = release ] && command -v rpmbuild >/dev/null; then
    # The rpm owns every file, but only the directories that have its name.
    {
        find "$tree/etc" -type f -printf '%%config(noreplace) /etc/%P\n'
        find "$tree/usr" ! -type d -printf '/usr/%P\n' | while read -r file; do
            case $file in
                */copyright | */LICENSE | */THIRD-PARTY-LICENSES.yaml) echo "%license $file" ;;
                /usr/share/doc/* | /usr/share/man/*) echo "%doc $file" ;;
                *) echo "$file" ;;
            esac
        done
        find "$tree/usr" -type d -path "$tree/usr/*/p2p-node*" -printf '%%dir /usr/%P\n'
    } >"$work/files"
    rpmbuild -bb --quiet --define "_topdir $work/rpm" --define "_buildhost localhost" \
        --define "use_source_date_epoch_as_buildtime 1" --define "clamp_mtime_to_source_date_epoch 1" \
        --define "p2p_version $version" --define "p2p_summary $summary" \
        --define "p2p_description $(echo "$description" | sed '$!s/$/\\/')" \
        --define "p2p_tree $tree" --define "p2p_files $work/files" --define "p2p_postinst $PWD/deploy/package/postinst" \
        deploy/package/p2p-node.spec >&2
    cp "$work"/rpm/RPMS/*/p2p-node-*.rpm "$dist/"
fi

(cd "$dist" && sha256sum p2p-* >SHA256SUMS)
cat "$dist/SHA256SUMS"
