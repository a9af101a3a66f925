name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
  # A run on demand tries the builds without a tag, and only uploads artifacts.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      version: ${{ steps.read.outputs.version }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: read
        run: |
          version=$(scripts/release_version.sh "$TAG")
          echo "version=$version" >>"$GITHUB_OUTPUT"
        env:
          TAG: ${{ github.event_name == 'push' && github.ref_name || '' }}

  build:
    needs: version
    strategy:
      # A failure on arm64 must not cancel the packages for x86-64.
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      RELEASE_VERSION: ${{ needs.version.outputs.version }}
    container:
      # The image decides which glibc the binaries need, and check_release.sh asserts it.
      image: rust:1.100-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add llvm-tools
      - run: apt-get update && apt-get install --yes --no-install-recommends rpm
      - run: scripts/build_release.sh
      - run: scripts/checks/check_release.sh target/dist "$RELEASE_VERSION"
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.runner }}
          path: target/dist/p2p-*
          if-no-files-found: error

  # Laptops need only p2pctl.
  macos:
    needs: version
    runs-on: macos-15
    timeout-minutes: 60
    env:
      RELEASE_VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: cargo build --release --locked -p p2pctl
      - run: target/release/p2pctl dev --once
      - run: scripts/notices.sh >THIRD-PARTY-LICENSES.yaml
      - run: >-
          tar -czf "p2p-core-$RELEASE_VERSION-$(uname -m)-macos.tar.gz"
          LICENSE THIRD-PARTY-LICENSES.yaml -C target/release p2pctl
      - uses: actions/upload-artifact@v7
        with:
          name: macos
          path: p2p-core-*.tar.gz
          if-no-files-found: error

  publish:
    needs: [version, build, macos]
    # The draft is also made after a failed build. release_notes.sh decides whether the files that were built are enough.
    if: ${{ !cancelled() && github.event_name == 'push' && needs.version.result == 'success' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    env:
      RELEASE_VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          path: dist
          merge-multiple: true
      - run: scripts/release_notes.sh dist "$RELEASE_VERSION" >notes.md
      - run: sha256sum p2p-* >SHA256SUMS
        working-directory: dist
      - run: >-
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --draft
          --notes-file notes.md --generate-notes dist/p2p-* dist/SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
