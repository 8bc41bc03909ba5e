# Runs CI, one job for each group of .ci/Makefile but `release`. There are no recorded traces here,
# so it leaves out that step.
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
      # The last job has the steps of `release` that are left out of a plain run only to save time.
      matrix: {group: [lint, rust, programs, integrations, shipping, docs library benches sweeps plans released-manual]}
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
      - uses: actions/cache@v4
        with:
          path: /var/cache/mandoline-ci
          key: ${{ matrix.group }}-${{ hashFiles('Cargo.lock', '.ci/**') }}
      - run: .ci/run ${{ matrix.group }}

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with: {persist-credentials: false}
      - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      - uses: Swatinem/rust-cache@v2
      - run: cargo build --locked
      - run: cargo check --locked --workspace --all-targets
      # `--all-targets` leaves out the tests that run only by name.
      - run: cargo check --locked --workspace --test '*'
