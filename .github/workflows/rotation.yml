# Runs the checks of tests/checks that are outside of the gate, beginning with those that have waited longest.
name: Rotation

on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency: rotation

jobs:
  oldest:
    runs-on: ubuntu-latest
    # Some checks mount file systems, or create network namespaces.
    container:
      image: rust:1-bookworm
      options: --init --privileged
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          # The check `upgrade` builds an earlier commit.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup component add clippy
      - run: git config --global --add safe.directory "$PWD"
      # This workflow commits nothing, so it keeps its place in the rotation in a cache.
      - uses: actions/cache/restore@v4
        with:
          path: docs/evidence/rotation.csv
          key: rotation-${{ github.run_id }}
          restore-keys: rotation-
      - run: tests/soak oldest 120
      - uses: actions/cache/save@v4
        if: always()
        with:
          path: docs/evidence/rotation.csv
          key: rotation-${{ github.run_id }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: output
          path: target/soak
