name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      tier:
        description: The tier of scripts/test that runs as root
        type: string
        required: true

permissions:
  contents: read

env:
  # A new Rust release adds lints, so the version changes only with a commit.
  RUSTUP_TOOLCHAIN: "1.100.1"

jobs:
  default:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: scripts/test

  extended:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v7
        with:
          # The chart is upgraded from the previous release.
          fetch-depth: 0
      - uses: actions/setup-go@v7
        with:
          go-version-file: tests/compat/go.mod
          cache-dependency-path: tests/compat/go.sum
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: 25
      - uses: mamba-org/setup-micromamba@v3
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: scripts/test-tools "$TIER"
        env:
          TIER: ${{ inputs.tier || 'extended' }}
      # In a user namespace, root has no special access to the files of other users.
      - run: chmod o+rx "$HOME"
      # Power failures, full disks and network namespaces need root.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test "$TIER"
        env:
          TIER: ${{ inputs.tier || 'extended' }}

  readme-on-macos:
    runs-on: macos-15
    timeout-minutes: 60
    env:
      PROTOC: ${{ github.workspace }}/scripts/protoc
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-go@v7
        with:
          go-version-file: tests/compat/go.mod
          cache: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: brew install protobuf
      - name: Quick start
        run: |
          cargo build --release --locked
          cargo run --release -- serve &
          trap 'kill $!; wait' EXIT
          curl -fsS --retry 60 --retry-delay 1 --retry-all-errors localhost:3379/readyz
          curl -fsS -XPUT localhost:3379/hello -d world
          test "$(curl -fsS localhost:3379/hello)" = world
      - run: go install github.com/mattn/goreman@v0.3.19
      - name: The other commands, the Procfile and scripts/cluster
        run: cargo test --locked --test manual -- --include-ignored commands_of_the_readme cluster_script commands::procfile
