name: Prepare the checks
description: Installs what .ci/run and .ci/release-check expect, and restores the binaries of the latest release.

runs:
  using: composite
  steps:
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    # PostgreSQL, Java and other counterparts come from conda-forge.
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    - uses: actions/setup-node@v7
      with:
        node-version-file: .node-version
    - id: released
      run: python3 -B -c 'from harness import released; print(f"commit={released.COMMIT}")' >>"$GITHUB_OUTPUT"
      shell: bash
      working-directory: scripts
    - uses: actions/cache@v6
      with:
        path: ~/.cache/p2p-core/released
        key: released-${{ runner.arch }}-${{ steps.released.outputs.commit }}
