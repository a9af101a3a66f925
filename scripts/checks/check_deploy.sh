#!/bin/sh
# Checks deploy/ and a release as far as possible without systemd, Docker or Kubernetes. Unpacks the Debian package in
# target/dist (scripts/build_release.sh) into a folder, where systemd's own tools verify the unit and create the user and the
# directories. The binaries must run, accept the example configuration, and come with manual pages and completions. All YAML must
# parse. hadolint must accept the Dockerfile, Docker Compose its file, and the schema of Kubernetes' API the manifests. Prints the
# exposure score that systemd-analyze gives the unit. check_systemd.py and check_hosts.sh test the rest with systemd, and
# check_containers.sh and check_kubernetes.sh with Docker and Kubernetes.
#
# Needs dpkg-deb, systemd-analyze, systemd-sysusers, systemd-tmpfiles (Debian: systemd) and python3 with venv. The first run puts
# missing tools for Docker and Kubernetes into target/interop: docker-compose from conda-forge if micromamba is installed, and
# kubernetes-validate from PyPI. Without docker-compose or hadolint, their checks are skipped.
set -eu
cd "$(dirname "$0")/../.."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
dist=${CARGO_TARGET_DIR:-target}/dist

echo "==> checksums"
(cd "$dist" && sha256sum --check --strict SHA256SUMS)

# documented SHARE ZSH: checks manual pages and completions in the folder SHARE, with those for zsh in zsh/ZSH.
documented() {
    gzip --decompress --stdout "$1/man/man1/p2p-node.1.gz" | grep -q '^\.TH p2p-node 1'
    gzip --decompress --stdout "$1/man/man1/p2pctl-cluster-nodes.1.gz" | grep -q '^\.TH p2pctl-cluster-nodes 1'
    bash -n "$1/bash-completion/completions/p2pctl"
    grep -q '^#compdef p2pctl' "$1/zsh/$2/_p2pctl"
    grep -q '^complete -c p2pctl' "$1/fish/vendor_completions.d/p2pctl.fish"
}

echo "==> package"
tree=$work/root
dpkg-deb --extract "$dist"/p2p-node_*.deb "$tree"
dpkg-deb --control "$dist"/p2p-node_*.deb "$work/control"
for script in postinst prerm postrm; do sh -n "$work/control/$script"; done
# No check has a host with SELinux, which may deny that a script passes its files or pipes to systemd.
if grep -rE '^[^#]*--(pipe|pty)' "$work/control"; then echo "a script passes its output to systemd" >&2; exit 1; fi
for example in coordinator worker; do
    "$tree/usr/bin/p2p-node" --config "$tree/usr/share/doc/p2p-node/examples/$example.yaml" --check
done
"$tree/usr/bin/p2pctl" --version
documented "$tree/usr/share" vendor-completions

echo "==> archive"
mkdir "$work/archive"
tar --extract --gzip --file "$dist"/p2p-core-*.tar.gz --directory "$work/archive" --strip-components 1
cmp "$work/archive/bin/p2p-node" "$tree/usr/bin/p2p-node"
documented "$work/archive/share" site-functions

echo "==> Prometheus finds its rules without /usr/share/doc"
for rules in rules.yml alerts.yml; do
    file=share/p2p-node/prometheus/$rules
    grep -qx "  - /usr/$file" "$tree/usr/share/p2p-node/prometheus/local.yml"
    grep -qx "  - /usr/local/$file" "$work/archive/share/p2p-node/prometheus/local.yml"
    cmp "deploy/prometheus/$rules" "$tree/usr/$file"
    sed 's|/usr/local/share/|/usr/share/|' "$work/archive/$file" | cmp "deploy/prometheus/$rules" -
done

echo "==> links between installed pages"
for pages in "$tree/usr/share/doc/p2p-node" "$work/archive" "$work/archive/share/doc/p2p-node"; do
    (cd "$pages" && python3 "$OLDPWD/scripts/lib/check_links.py" --installed ./*.md deploy/README.md docs/*.md docs/design/*.md)
done

echo "==> user and directories"
mkdir -p "$tree/etc"
systemd-sysusers --root="$tree" "$tree/usr/lib/sysusers.d/p2p-node.conf"
grep -q '^p2p:.*:/var/lib/p2p-node:/usr/sbin/nologin$' "$tree/etc/passwd"
# Only root can set owners.
if [ "$(id -u)" = 0 ]; then
    systemd-tmpfiles --root="$tree" --create "$tree/usr/lib/tmpfiles.d/p2p-node.conf"
    [ "$(stat -c %a "$tree/etc/p2p/certs")" = 710 ]
fi

echo "==> unit"
# The unit's dependencies are looked up in the same folder.
for stub in bin/sh usr/bin/ip; do install -D -m 0755 /bin/sh "$tree/$stub"; done
for target in network-pre network-online multi-user sysinit basic shutdown; do
    printf '[Unit]\nDescription=%s\n' "$target" >"$tree/lib/systemd/system/$target.target"
done
# Despite --root, systemd would look for the unit's manual page on this machine. `documented` has found it in the package.
grep -qx 'Documentation=man:p2p-node(1)' "$tree/lib/systemd/system/p2p-node.service"
systemd-analyze verify --man=no --root="$tree" p2p-node.service p2p-host.socket p2p-names.service >"$work/verify" 2>&1 ||
    { cat "$work/verify"; exit 1; }
if grep -e p2p-node -e p2p-names "$work/verify"; then exit 1; fi
systemd-analyze security --offline=yes --threshold=20 deploy/systemd/p2p-node.service | tail -n 1

tools=${CARGO_TARGET_DIR:-target}/interop
mkdir -p "$tools"
# shellcheck source=scripts/lib/programs.sh
. scripts/lib/programs.sh
[ -x "$tools/venv/bin/pip" ] || python3 -m venv "$tools/venv"
"$tools/venv/bin/pip" install -q --disable-pip-version-check kubernetes-validate PyYAML
PATH=$tools/venv/bin:$PATH

echo "==> YAML"
find deploy -name '*.y*ml' -print | sort | xargs python3 -c '
import sys, yaml
for file in sys.argv[1:]:
    with open(file) as text: documents = list(yaml.safe_load_all(text))
    print(file, len(documents))
'

# accepts NAME PROGRAM ARGUMENT...: runs the program, unless it is missing and PROGRAM is empty.
accepts() {
    echo "==> $1"
    name=$1
    shift
    if [ -n "$1" ]; then "$@"; else echo "SKIP  $name is not installed"; fi
}
accepts hadolint "$(command -v hadolint || true)" deploy/Dockerfile
accepts docker-compose "$(conda_program docker-compose "$tools")" --file deploy/compose.yaml config --quiet
# The validator does not look into a List.
python3 -c '
import sys, yaml
yaml.safe_dump_all(yaml.safe_load(sys.stdin)["items"], sys.stdout)
' <deploy/kubernetes/p2p-core.yaml >"$work/kubernetes.yaml"
accepts kubernetes-validate kubernetes-validate --strict "$work/kubernetes.yaml"
