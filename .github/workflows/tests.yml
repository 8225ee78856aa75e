# The first two tiers of CONTRIBUTING.md, and the rules for libraries. The tests mount images and make network
# namespaces, so they run as root.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  tiers:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v7
        with:
          # `go vet` takes the files that are newer than a commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/runner
      - uses: ./.github/actions/toolchains
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/cache@v6
        with:
          path: |
            target/debug
            target/clients
            target/kube
            target/peers
            target/tools
            ~/.cache/go-build
            ~/.cargo/registry
            ~/go/pkg/mod
          key: builds-${{ hashFiles('Cargo.toml', '**/Cargo.lock', '**/go.sum') }}
          restore-keys: builds-
      # A restored build is newer than the checkout.
      - run: mkdir -p target && git ls-files -z '*.rs' | xargs -0 touch
      - name: Pre-commit checks and CI
        run: .github/as-root .ci/run
      - name: kube-apiserver
        run: .github/as-root cargo xtask ci kube
      - name: Let the cache read what root has built
        run: sudo chown -R "$USER" target ~/.cache ~/.cargo ~/go

  libraries:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - name: Advisories, licenses, sources and duplicates; the oldest Rust; documentation without warnings
        run: cargo xtask release libraries
