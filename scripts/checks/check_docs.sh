#!/bin/sh
# Follows the tutorial and the guides like a reader, block by block in a separate folder, and compares the output with the page
# (scripts/lib/run_docs.py). Also checks that every link between pages leads to an existing file and heading, that a script runs
# each block of commands on the pages, and that every command `p2pctl ...` on any page exists, with its flags. Exits with 1 at the
# first difference. A page is any Markdown file of the repository, and a block that the scripts cannot see is an error.
#
# Needs git, cargo, bash, curl, python3 with venv, and a network: guides install grpcio into a virtual environment, and one
# builds a service in Rust. Parts of a page with other requirements (`<!-- needs: ... -->`) are skipped if these are
# missing, or fail if the variable CI is set.
# grpcurl and Redis come from conda-forge, into target/interop, if micromamba is installed.
#
# Arguments: --clone (use a new clone of the last commit, built as the pages say; needs the ports 8001 to 8003), --binaries DIR
# (with DIR/examples; default: build them in the release profile), --links-only,
# --tutorial-only (with the README, the nodes by hand, access tokens and laptops)
set -eu
cd "$(dirname "$0")/../.."

clone=
bin=
links_only=
tutorial_only=
while [ $# -gt 0 ]; do
    case $1 in
        --clone) clone=yes ;;
        --binaries) bin=$(realpath "$2"); shift ;;
        --links-only) links_only=yes ;;
        --tutorial-only) tutorial_only=yes ;;
        -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0"; exit 0 ;;
        *) echo "unknown argument $1; try --help" >&2; exit 2 ;;
    esac
    shift
done

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

if [ -n "$clone" ]; then
    # A relative path from the caller must still refer to the same folder.
    [ -z "${CARGO_TARGET_DIR:-}" ] || CARGO_TARGET_DIR=$(mkdir -p "$CARGO_TARGET_DIR" && cd "$CARGO_TARGET_DIR" && pwd)
    git clone --quiet . "$work/clone"
    cd "$work/clone"
    # The README names the programs by this path.
    [ -z "${CARGO_TARGET_DIR:-}" ] || ln -s "$CARGO_TARGET_DIR" target
fi

echo "==> links and blocks"
pages=$(python3 scripts/lib/pages.py)
# Old entries of the changelog name files and commands that have changed since.
current=$(echo "$pages" | grep -vx CHANGELOG.md)
python3 scripts/lib/check_links.py $current
python3 scripts/lib/check_links.py --installed CHANGELOG.md
python3 scripts/lib/check_printed_links.py
python3 scripts/lib/check_blocks.py $pages
[ -z "$links_only" ] || exit 0

if [ -z "$bin" ]; then
    if [ -n "$clone" ]; then
        echo "==> the builds of the pages"
        # Keeps the README's `cargo install` out of the caller's ~/.cargo/bin.
        export CARGO_INSTALL_ROOT="$work/installed"
        XDG_CONFIG_HOME=$work python3 scripts/lib/run_docs.py --only clone README.md deploy/README.md docs/rust.md
    fi
    cargo build --release --locked -p p2p-node -p p2pctl -p p2p-client \
        --bins --example greeter --example bench --example call
    bin=$(realpath "${CARGO_TARGET_DIR:-target}/release")
fi
tools=${CARGO_TARGET_DIR:-target}/interop
mkdir -p "$tools"
# shellcheck source=scripts/lib/programs.sh
. scripts/lib/programs.sh
for name in grpcurl redis-server; do
    program=$(conda_program $name "$tools")
    [ -z "$program" ] || PATH=$PATH:$(dirname "$program")
done

echo "==> verbs and flags"
python3 scripts/lib/check_verbs.py "$bin/p2pctl" $current deploy/prometheus/*.yml deploy/kubernetes/*.yaml

# The service that a guide builds needs no debug information.
export CARGO_PROFILE_DEV_DEBUG=0
unset P2PCTL_ENDPOINT P2PCTL_CA P2PCTL_CERT P2PCTL_KEY P2PCTL_TOKEN CARGO_TARGET_DIR

echo "==> README.md"
# Its reader has only the programs that its commands have built, so $bin is not on the PATH yet.
mkdir "$work/readme" "$work/cargo"
ln -s "$PWD/scripts/lib/prebuilt_cargo.sh" "$work/cargo/cargo"
PREBUILT=$bin PATH=$work/cargo:$PATH XDG_CONFIG_HOME=$work/readme TMPDIR=$work python3 scripts/lib/run_docs.py \
    --folder "$work/readme" --with-files --only clone README.md#quick-start README.md#try-the-cluster

PATH=$bin:$bin/examples:$PATH

# follow PAGE...: follows these pages in a new folder. Each continues with the cluster of the ones before it.
follow() {
    echo "==> $*"
    folder=$(mktemp -d "$work/XXXXXX")
    XDG_CONFIG_HOME=$folder TMPDIR=$work python3 scripts/lib/run_docs.py --folder "$folder" "$@"
}
follow docs/alternatives.md#start-nodes-by-hand docs/backup.md#recovery-drill --with-files
follow docs/tutorial.md
follow docs/tokens.md
follow docs/laptop.md
[ -z "$tutorial_only" ] || exit 0
# Each guide stands alone.
follow docs/grpc.md
follow docs/rust.md
follow docs/alternatives.md#call-a-node-directly docs/alternatives.md#with-p2pctl docs/alternatives.md#with-curl \
    docs/alternatives.md#with-json-rpc docs/alternatives.md#with-grpcurl docs/alternatives.md#tokens-that-issue-tokens
follow docs/monitoring.md
follow docs/operating.md
follow docs/certificates.md
follow docs/backup.md#what-to-back-up docs/backup.md#back-up-the-ca
follow docs/joining.md
follow docs/services.md
follow docs/policy.md docs/backup.md#back-up-the-policy
follow docs/staging.md
follow docs/upgrading.md
follow docs/production.md
follow docs/configuration.md
