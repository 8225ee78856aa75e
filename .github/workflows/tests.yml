# The three tiers of CONTRIBUTING.md, and the rules for libraries. The tests mount images and make network
# namespaces, so they run as root.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  tiers:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          # The test of upgrades builds an earlier version.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - name: The gate, and what CI adds
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
      - name: The night
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: |
          sudo apt-get install -y strace
          rustup toolchain install nightly --profile minimal
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo xtask night

  libraries:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Licenses, sources and duplicates
        run: |
          cargo install --locked cargo-deny@0.19.0
          cargo deny --manifest-path crates/cli/Cargo.toml check licenses sources bans
      - name: The oldest Rust
        run: |
          rustup toolchain install 1.89 --profile minimal
          cargo +1.89 check --locked --package kelson
      - name: Documentation without warnings
        run: cargo doc --locked --workspace --no-deps
        env:
          RUSTDOCFLAGS: -D warnings
