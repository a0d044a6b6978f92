name: CI

on:
  push:
    branches: [main]
  pull_request:
  # New advisories appear without a change of the code.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-latest
    # .ci/run installs Debian packages as root.
    container:
      image: rust:1-bookworm
      options: --init
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup component add clippy rustfmt
      - id: cache
        run: echo "key=$(.ci/cache key)" >>"$GITHUB_OUTPUT"
      - uses: actions/cache@v4
        with:
          path: ~/.cache/kauri-ci/dependencies-*.tar
          key: dependencies-${{ steps.cache.outputs.key }}
      - run: .ci/run

  advisories:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: cargo install --locked cargo-deny@0.18.9
      - run: cargo deny check --config .ci/deny.toml advisories
