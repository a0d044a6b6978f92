# The runner must be able to fetch Kauri. If Cargo.toml names it by `path`, use `git` there instead.
name: simulation
on:
  push:
  pull_request:
  schedule:
    - cron: "0 3 * * *"
permissions:
  contents: read
jobs:
  simulation:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/git
            ~/.cargo/registry
            target
          key: simulation-${{ hashFiles('Cargo.lock') }}
      # The path of a git dependency contains its commit, so kauri-sim is built again only when Kauri changes.
      - name: Find the source of kauri-sim
        run: |
          manifest=$(cargo metadata --format-version 1 | jq -er '.packages[] | select(.name == "kauri-sim-services").manifest_path')
          echo "SIMULATOR=${manifest%/services/Cargo.toml}" >>"$GITHUB_ENV"
      - uses: actions/cache/restore@v4
        id: simulator
        with:
          path: ~/.cargo/bin/kauri-sim
          key: kauri-sim-${{ env.SIMULATOR }}
      - if: steps.simulator.outputs.cache-hit != 'true'
        run: cargo install --locked --path "$SIMULATOR" --target-dir "$RUNNER_TEMP/kauri-sim"
      - name: Keep kauri-sim even if a seed fails
        if: steps.simulator.outputs.cache-hit != 'true'
        uses: actions/cache/save@v4
        with:
          path: ~/.cargo/bin/kauri-sim
          key: kauri-sim-${{ env.SIMULATOR }}
      - name: Choose 1,000 new seeds each night
        if: github.event_name == 'schedule'
        run: echo "KAURI_SIM_SEEDS=$((GITHUB_RUN_NUMBER * 1000))..$((GITHUB_RUN_NUMBER * 1000 + 1000))" >>"$GITHUB_ENV"
      - run: cargo test
      - name: Keep the traces and pages of failed seeds
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failed-seeds
          path: target/debug/simulations
