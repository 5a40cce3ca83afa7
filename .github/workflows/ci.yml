name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 3 * * 1"

permissions:
  contents: read

jobs:
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@1.100.1
        with:
          components: clippy, rustfmt
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny,cargo-audit,mdbook
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: Swatinem/rust-cache@v2
      - run: scripts/lint all
      - run: scripts/audit advisories
      - run: mdbook build docs

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The tests install Debian packages and start Docker Engines in their own network namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    strategy:
      fail-fast: false
      matrix:
        tier: ${{ fromJSON(github.event_name == 'schedule' && '["full"]' || '["quick", "host", "sim", "lab", "release"]') }}
    steps:
      # The upgrade test builds an old commit. In the container, another user owns the clone.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      # Docker Compose, restic and Traefik come from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.tier }}
      - run: scripts/test ${{ matrix.tier }}
