# The third tier of CONTRIBUTING.md, each day and for each release. It runs in parts, because each job is limited
# to six hours and to the disk of one runner.
name: nightly

on:
  workflow_call:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        include:
          - part: packages promises crates
          - part: members shim etcd
          - part: simulation soak faults doctor clients
          - part: kube kube-integration kube-migration kube-failover kube-undelete status-page kubeadm
          - part: migrations upgrade operator
          - part: mutants fuzzers failpoints benches
    steps:
      - uses: actions/checkout@v7
        with:
          # The test of upgrades builds the last release.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/runner
      - uses: ./.github/actions/toolchains
      - uses: mamba-org/setup-micromamba@v3
      - run: sudo apt-get update && sudo apt-get install -y strace xfsprogs age
      - if: contains(matrix.part, 'fuzzers')
        run: rustup toolchain install nightly --profile minimal --no-self-update
      # xtask would download this package with apt, but Ubuntu has another release.
      - name: Unpack etcd 3.4.23 of Debian 12
        if: contains(matrix.part, 'migrations')
        run: |
          mkdir -p target/releases/v3.4.23
          docker run --rm --volume "$PWD/target/releases/v3.4.23:/release" --workdir /tmp debian:12 sh -ec '
            apt-get update -qq
            apt-get download "etcd-server=3.4.23-*"
            dpkg-deb --extract etcd-server_*.deb files
            cp files/usr/bin/etcd /release'
      - name: Download the container runtime of Debian 12
        if: contains(matrix.part, 'kubeadm')
        run: |
          mkdir -p target/releases/runtime
          docker run --rm --volume "$PWD/target/releases/runtime:/packages" --workdir /packages debian:12 sh -ec '
            apt-get update -qq
            apt-get download containerd runc containernetworking-plugins'
      - run: .github/as-root cargo xtask nightly ${{ matrix.part }}
        # Leaves time to upload the report.
        timeout-minutes: 340
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: nightly-report-${{ strategy.job-index }}
          path: target/nightly.txt
