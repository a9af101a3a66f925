# `just` lists the recipes. `just check` runs exactly what CI runs.

_default:
    @just --list

# Run everything that CI checks
check:
    .ci/run

# Run all tests, or those whose names contain a word: `just test merge`
test *ARGS:
    cargo test --workspace --locked {{ ARGS }}

# Format the code
fmt:
    cargo fmt --all

# Run clippy, as strictly as CI does
lint:
    cargo clippy --workspace --all-targets --locked -- -D warnings

# Build the API documentation in target/doc
doc:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked

# Start a local cluster: `just dev --workers 5`
dev *ARGS:
    cargo run --locked -p p2pctl -- dev {{ ARGS }}

# Run the benchmarks against nginx, haproxy, Serf, chitchat and foca: `just bench --quick`
bench *ARGS:
    scripts/bench/run.py {{ ARGS }}
