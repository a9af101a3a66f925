# shellcheck shell=bash
# Sourced by run and release-check, in the root of the repository: their environment and tools.

# shellcheck source=scripts/lib/programs.sh
. scripts/lib/programs.sh

# The caller's environment must not influence the checks.
unset "${!P2PNODE_@}" "${!P2PCTL_@}" UPDATE_GOLDEN
# Python must not leave __pycache__ beside the scripts.
export PYTHONDONTWRITEBYTECODE=1
PATH=$PATH:/usr/sbin

work=$(mktemp -d)
# Keep the contexts that p2pctl writes here away from the user's own.
export XDG_CONFIG_HOME=$work/config

# Ends the jobs, each of which has a process group.
cleanup() {
    for group in $(jobs -pr); do kill -INT -- "-$group" 2>/dev/null || true; done
    wait
    rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

fail() {
    printf 'ci: %s\n' "$*" >&2
    exit 1
}

# install_packages PROGRAM:PACKAGE...: installs the packages of missing programs if CI is set, and otherwise names them
# and fails.
install_packages() {
    local need missing=()
    for need; do
        command -v "${need%:*}" >/dev/null || missing+=("${need#*:}")
    done
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
    ((${#missing[@]})) || return 0
    [[ -n ${CI:-} ]] || fail "packages are missing (Debian: apt-get install ${missing[*]})"
    apt-get update -q
    DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends "${missing[@]}"
}

# install_tools [PROGRAM:PACKAGE...]: puts these and the common tools on the PATH, and sets $target.
install_tools() {
    local promtool deny nodejs
    nodejs=$(node --print 'parseInt(process.versions.node)' 2>/dev/null) || nodejs=0
    ((nodejs >= $(<.node-version))) || fail "Node.js $(<.node-version) or newer is missing"
    install_packages curl:curl python3:python3 ip:iproute2 nft:nftables sysctl:procps unshare:util-linux jq:jq \
        openssl:openssl faketime:faketime chromium:chromium chromedriver:chromium-driver firefox-esr:firefox-esr \
        dpkg-deb:dpkg strip:binutils setfacl:acl "$@"
    target=$(cargo metadata --format-version 1 --no-deps --locked | jq -er .target_directory)
    mkdir -p "$target/interop"
    promtool=$(prometheus_program promtool "$target/interop")
    [[ -n $promtool ]] || fail "Prometheus is missing (Debian: apt-get install prometheus)"
    deny=$(conda_program cargo-deny "$target/interop")
    if [[ -z $deny ]]; then
        cargo install --locked --debug --root "$target/interop" cargo-deny@0.19.0
        deny=$target/interop/bin/cargo-deny
    fi
    PATH=$PATH:$(dirname "$promtool"):$(dirname "$deny")
    # The release to compare with is taken from the history.
    [[ $(git rev-parse --is-shallow-repository) == false ]] || git fetch --unshallow
}

# unpack_package DIRECTORY: unpacks the Debian package in it, and sets $package to its file and $bin to its binaries' folder.
unpack_package() {
    package=$(compgen -G "$1/p2p-node_*.deb") || fail "$1 has no package; scripts/build_release.sh builds it"
    dpkg-deb --extract "$package" "$work/package"
    bin=$work/package/usr/bin
    "$bin/p2p-node" --version
}

# released_binaries: prints the folder with the binaries of the latest release, and builds them if they are not cached.
released_binaries() {
    PYTHONPATH=scripts python3 -c 'from harness import released; print(released.binaries(None))'
}
