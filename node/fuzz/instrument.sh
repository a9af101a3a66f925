#!/usr/bin/env bash
# The RUSTC_WORKSPACE_WRAPPER of scripts/fuzz.sh: adds libFuzzer's coverage counters to our own crates.
set -euo pipefail

# Build scripts and macros are not linked with libFuzzer, and cargo's queries compile nothing.
[[ ${CARGO_CRATE_NAME:-} == @(p2p_!(macros)|fuzz) ]] || exec "$@"
exec "$@" -Copt-level=0 -Cdebuginfo=0 -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-{level=4,inline-8bit-counters,pc-table,trace-compares}
