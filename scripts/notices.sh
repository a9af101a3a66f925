#!/bin/sh
# Prints the licences of all libraries, as YAML. The first run builds cargo-bundle-licenses in cargo's target directory.
set -eu
cd "$(dirname "$0")/.."
tools=${CARGO_TARGET_DIR:-$PWD/target}/interop
PATH=$tools/bin:$PATH
cargo install --quiet --locked --debug --root "$tools" cargo-bundle-licenses@5.0.0

cat <<'HEAD'
# The libraries of p2p-node and p2pctl, and some that only their tests or other platforms use. All are unmodified, and
# the source of each is at https://crates.io/crates/NAME/VERSION. "NOT FOUND" means that a crate names a licence but has
# no file of it. The standard text then applies, as other entries give it; its repository names the copyright holders.
HEAD
RUST_LOG=error cargo bundle-licenses --format yaml
