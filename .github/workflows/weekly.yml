# Runs the lanes `extra` and `weekly` of tests/checks, which CI leaves out: the quick form of each check, or else the full one.
name: Weekly

on:
  schedule:
    - cron: "43 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    container: rust:1-bookworm
    timeout-minutes: 60
    outputs:
      commands: ${{ steps.list.outputs.commands }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: |
          awk -F ' *[|] *' '$2 == "extra" || $2 == "weekly" { list = list ",\"" ($5 ? ".ci/run " : "tests/soak ") $1 "\"" }
            END { print "commands=[" substr(list, 2) "]" }' tests/checks >>"$GITHUB_OUTPUT"
      - run: .ci/run build
      - run: tar -cf binaries.tar -C target/release kauri kauri-sim kauri-tests kauri-streams-tests examples/copy
      - uses: actions/upload-artifact@v4
        with:
          name: binaries
          path: binaries.tar

  check:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.build.outputs.commands) }}
    runs-on: ubuntu-latest
    # Some checks mount file systems, or create network namespaces.
    container:
      image: rust:1-bookworm
      options: --init --privileged
    timeout-minutes: 360
    env:
      CI_BINARIES: target/binaries
    steps:
      - uses: actions/checkout@v4
        with:
          # The check `upgrade` builds an earlier commit.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/download-artifact@v4
        with:
          name: binaries
          path: target/binaries
      - run: tar -xf target/binaries/binaries.tar -C target/binaries
      - run: git config --global --add safe.directory "$PWD"
      - run: ${{ matrix.command }}
