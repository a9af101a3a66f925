# `just` lists the recipes. `just check` runs exactly what CI runs.

_default:
    @just --list

# Run everything that CI checks, or some lanes: `just check sources tests`
check *LANES:
    .ci/run {{ LANES }}

# Run the linters, and the unit tests of the crates that you have changed
quick:
    .ci/run quick

# Build the optimized package and run the long checks on it, or some: `just release-check guides hosts`
release-check *ARGS:
    .ci/release-check {{ ARGS }}

# Run all tests, or those whose names contain a word: `just test merge`
test *ARGS:
    cargo test --workspace --locked {{ ARGS }}

# Run the end-to-end suite, or a part: `just e2e -k redis`
[positional-arguments]
e2e *ARGS:
    scripts/e2e/run.py "$@"

# Format the code
fmt:
    cargo fmt --all

# Run clippy, as strictly as CI does
lint:
    cargo clippy --workspace --all-targets --locked -- -D warnings

# Build the API documentation in target/doc
doc:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked

# Build the manual as a site in target/site, and check its links
site:
    scripts/build_site.sh

# Start a local cluster: `just dev --workers 5`
dev *ARGS:
    cargo run --locked -p p2pctl -- dev {{ ARGS }}

# Run the benchmarks against nginx, haproxy and Serf: `just bench --quick`
bench *ARGS:
    scripts/bench/run.py {{ ARGS }}
