name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

env:
  # A new Rust release adds lints, so the version changes only with a commit.
  RUSTUP_TOOLCHAIN: "1.95.0"

jobs:
  default:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: scripts/test

  extended:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          # The chart is upgraded from the previous release.
          fetch-depth: 0
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/compat/go.mod
          cache-dependency-path: tests/compat/go.sum
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: scripts/test-tools
      # Power failures, full disks and network namespaces need root.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test extended

  minimum-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - run: |
          RUSTUP_TOOLCHAIN=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
          cargo check --locked
