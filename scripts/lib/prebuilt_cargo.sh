#!/bin/sh
# Stands in for cargo while scripts/checks/check_docs.sh follows the README without a clone. Like cargo, it puts only the program
# that was asked for into target/debug, but takes it from the folder $PREBUILT.
set -eu

provide() {
    mkdir -p target/debug
    ln -sf "$PREBUILT/$1" target/debug/
}

case $* in
    "build --bin ${3:-}") provide "$3" ;;
    "run --bin ${3:-} -- "*)
        program=$3
        shift 4
        provide "$program"
        exec "target/debug/$program" "$@"
        ;;
    "test --workspace") echo "left to the lane tests of .ci/run, and to check_docs.sh --clone" ;;
    *) echo "no stand-in for: cargo $*" >&2 && exit 2 ;;
esac
