name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly

jobs:
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add llvm-tools
      - run: scripts/build_release.sh
      - uses: actions/upload-artifact@v7
        with:
          name: package
          path: target/dist/p2p-*
          if-no-files-found: error
          retention-days: 3

  check:
    name: ${{ matrix.step }}
    needs: package
    strategy:
      fail-fast: false
      matrix:
        step: [e2e, heavy, rehearsal, nat, chaos, parity, year, advisories]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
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
      - uses: actions/download-artifact@v8
        with:
          name: package
          path: target/dist
      - run: .ci/release-check ${{ matrix.step }}
      - name: Fail if the step could not run
        run: if grep 'NOT RUN' target/release-check/summary; then exit 1; fi
      - uses: actions/upload-artifact@v7
        if: ${{ failure() }}
        with:
          name: logs-${{ matrix.step }}
          path: target/release-check
