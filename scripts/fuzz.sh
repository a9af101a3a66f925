#!/bin/sh
# Feeds mutated inputs to the parsers of gossip, of requests, of the policy and the configuration, and of names and addresses.
# A failing input is kept in node/core/fuzz/failures, and the exit code is then non-zero. Not part of `cargo test`; `.ci/run`
# runs it briefly.
#
# Arguments: SECONDS in total (default 10), then options of the fuzzer: --seed N, --target NAME, --input FILE,
# --make-corpus
set -eu
cd "$(dirname "$0")/.."

seconds=10
case ${1:-} in
    -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0"; exit 0 ;;
    [0-9]*) seconds=$1; shift ;;
esac

# The dev profile optimizes p2p-core and checks for overflows. With the whole workspace, the build of the tests is reused.
cargo build --workspace --locked --quiet --example fuzz
exec "${CARGO_TARGET_DIR:-target}/debug/examples/fuzz" --seconds "$seconds" "$@"
