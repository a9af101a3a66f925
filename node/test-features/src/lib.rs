//! Only the manifest matters: Cargo unifies the features of the selected packages, so `cargo run --bin p2pctl` and `cargo test`
//! compile the same crates. Nothing depends on this one, so `-p p2p-node -p p2pctl` builds without test hooks.
