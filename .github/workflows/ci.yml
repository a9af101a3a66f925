name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

# A push cancels the run for the previous commit of its branch or pull request.
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.lane }}
    strategy:
      # A failure hides no other.
      fail-fast: false
      matrix:
        lane: [sources, tests, compiler, e2e]
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    container:
      # The checks install Debian's packages, and create namespaces as root.
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          # The release to compare with is built from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.lane }}
      - run: .ci/run ${{ matrix.lane }}

  # Laptops reach services with `p2pctl services connect`.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal
      - uses: Swatinem/rust-cache@v2
      - run: cargo +1.100 run --locked -p p2pctl -- dev --once
