# This workflow has never run, and neither has kvstore on macOS. `make check-all`, the long suite,
# only checks this file with actionlint.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - name: Install the Rust version that Cargo.toml requires
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"

      - name: Formatting
        run: cargo fmt --all --check

      # `--all-targets` leaves out the slow suites and the system bench, so the second command names
      # them.
      - name: Clippy
        if: runner.os == 'Linux'
        run: |
          cargo clippy --locked --workspace --all-features --all-targets -- -D warnings
          cargo clippy --locked --workspace --all-features --test '*' --bench '*' -- -D warnings

      # The slow suites and the system benchmarks need Linux.
      - name: Clippy, for what compiles on macOS
        if: runner.os == 'macOS'
        run: cargo clippy --locked --workspace --lib --bins --tests --examples --benches -- -D warnings

      # These are the two commands of the README's quick start.
      - run: cargo run -- demo
      - run: cargo test

      - name: The quick tests of etcd's front
        run: cargo test --workspace

  # This downloads the RustSec database, so it cannot be part of the gate, which must also work
  # without the internet.
  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false

      - name: Install the Rust version that Cargo.toml requires
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"

      - run: cargo install --locked cargo-deny
      - run: cargo deny --locked --workspace check advisories
