# Runs CI, one job for each group of .ci/run. There are no recorded traces here, so it leaves
# out that step.
name: ci
on:
  push: {branches: [main]}
  pull_request:
permissions: {contents: read}
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true
jobs:
  ci:
    strategy:
      fail-fast: false
      matrix: {group: [lint, rust, programs, shipping, extended]}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The steps install Debian's packages, and start containers and network namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --shm-size 1g
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: mamba-org/setup-micromamba@v2
        with: {init-shell: none}
      # Git and Firefox refuse folders that belong to another user.
      - run: chown -R root "$HOME" .
      - uses: Swatinem/rust-cache@v2
        with: {key: '${{ matrix.group }}'}
      # It comes after the other cache, so it is saved before that one cleans `target`.
      - if: matrix.group == 'shipping'
        uses: actions/cache@v4
        with:
          path: target/tools/released
          key: released-${{ hashFiles('.ci/setup') }}
      - run: .ci/run ${{ matrix.group }}
