name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    container:
      # The image decides which glibc the binaries need, and check_release.sh asserts it.
      image: rust:1.95-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add llvm-tools
      - run: apt-get update && apt-get install --yes --no-install-recommends rpm
      - run: scripts/build_release.sh
      - run: scripts/checks/check_release.sh target/dist "${GITHUB_REF_NAME#v}"
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: target/dist/p2p-*
          if-no-files-found: error

  # Laptops need only p2pctl.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - run: cargo build --release --locked -p p2pctl
      - run: target/release/p2pctl dev --once
      - run: scripts/notices.sh >THIRD-PARTY-LICENSES.yaml
      - run: >-
          tar -czf "p2p-core-${GITHUB_REF_NAME#v}-$(uname -m)-macos.tar.gz"
          LICENSE THIRD-PARTY-LICENSES.yaml -C target/release p2pctl
      - uses: actions/upload-artifact@v6
        with:
          name: macos
          path: p2p-core-*.tar.gz
          if-no-files-found: error

  publish:
    needs: [build, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          merge-multiple: true
      - run: sha256sum p2p-* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --draft --generate-notes p2p-* SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
