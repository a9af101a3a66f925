#!/usr/bin/env bash
# Runs libFuzzer on the targets of node/fuzz. Needs a C++ compiler (Debian: g++).
#
# Usage: scripts/fuzz.sh SECONDS [TARGET...]
#
# The targets, by default all, share the time. target/fuzz keeps their logs, and the inputs from which the next run continues.
# Exits with 1 if an input failed; add that to node/fuzz/corpus, which `cargo test` replays.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if [[ ! ${1:-} =~ ^[1-9][0-9]*$ ]]; then
    sed -n '2,/^set/s/^# \?//p' scripts/fuzz.sh
    [[ ${1:-} == @(-h|--help) ]] && exit 0
    exit 2
fi
seconds=$1
shift
build=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$build/fuzz
fuzzer=$work/debug/examples/fuzz

# Reuses the dependencies of the tests. Cargo keeps what a wrapper has compiled apart from the rest.
CARGO_BUILD_BUILD_DIR=$build CARGO_INCREMENTAL=0 RUSTC_WORKSPACE_WRAPPER=$PWD/node/fuzz/instrument.sh \
    cargo build --workspace --locked --features p2p-fuzz/libfuzzer --example fuzz --target-dir "$work"

names=$(FUZZ_WRITE_SEEDS=$work/corpus "$fuzzer")
targets=("$@")
(($#)) || mapfile -t targets <<<"$names"
# Rounded up, since 0 means no limit.
share=$(((seconds + ${#targets[@]} - 1) / ${#targets[@]}))

status=0
for target in "${targets[@]}"; do
    log=$work/$target.log
    if FUZZ_TARGET=$target "$fuzzer" -max_total_time="$share" -timeout=10 -print_funcs=0 \
        -artifact_prefix="$work/$target-" "$work/corpus/$target" >"$log" 2>&1; then
        echo "$target: $(grep -aw DONE "$log")"
    else
        tail -n 30 "$log"
        echo "$target: FAILED; to repeat it: FUZZ_TARGET=$target $fuzzer FILE"
        status=1
    fi
done
exit "$status"
