# The third tier of CONTRIBUTING.md, each day and for each release. It has parts, because a job ends after six hours.
name: nightly

on:
  workflow_call:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        include:
          - part: packages promises crates members shim etcd
          - part: simulation soak faults doctor clients kube kube-integration kube-migration kube-failover kube-undelete status-page
          - part: migrations upgrade operator mutants fuzzers failpoints benches
    steps:
      - uses: actions/checkout@v4
        with:
          # The test of upgrades builds the last release.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update && sudo apt-get install -y strace xfsprogs age maven
      - run: rustup toolchain install nightly --profile minimal
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo xtask nightly ${{ matrix.part }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: nightly-report-${{ strategy.job-index }}
          path: target/nightly.txt
