# Makes a release of a tag such as v0.1.1, as a draft. Run by hand, it keeps the files as the artifact `release` of the run.
name: release
on:
  push: {tags: ['v*']}
  workflow_dispatch:
permissions: {contents: read}
jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions: {contents: write}
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with: {persist-credentials: false}
      - name: Install what deploy/release needs
        run: |
          sudo apt-get update -qq
          sudo apt-get install -qq --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross openjdk-17-jdk-headless qemu-user rpm wrk nghttp2-client
          rustup component add llvm-tools
          cargo install --locked cargo-cyclonedx
          python3 -m venv "$RUNNER_TEMP/python"
          "$RUNNER_TEMP/python/bin/pip" install 'maturin[zig]>=1.9.4,<2'
          echo "$RUNNER_TEMP/python/bin" >>"$GITHUB_PATH"
      - run: deploy/release release
      # Before the draft, so that the files are kept if that step fails.
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with: {name: release, path: release, if-no-files-found: error}
      - if: github.ref_type == 'tag'
        env: {GH_TOKEN: '${{ github.token }}'}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag release/*
