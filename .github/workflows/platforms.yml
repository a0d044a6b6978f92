# Tests on every supported system. For a tag, it also builds the binaries and the image, and drafts a release.
# docs/reference/platforms.md says what of this has run.
name: Platforms

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"
  KAURI_COMMIT: ${{ github.sha }}

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        include:
          - runner: ubuntu-24.04
          - runner: ubuntu-24.04-arm
          # The other crates' tests need kauri-sim-services or /proc.
          - runner: macos-15
            packages: -p kauri -p kauri-cli -p kauri-cli-records -p kauri-client -p kauri-sim
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup update stable --no-self-update
      - run: cargo +stable test --locked --no-fail-fast ${{ matrix.packages }}
      - run: cargo +stable test --locked ${{ matrix.packages }} --test commands
      - if: runner.os == 'Linux'
        run: cargo +stable test --locked --no-fail-fast --workspace --test examples --test formats --test streams

  binary:
    if: github.ref_type == 'tag'
    needs: test
    strategy:
      matrix:
        include:
          # Debian 12 has glibc 2.36, so the binaries run with that and newer ones.
          - { system: linux-x86_64, runner: ubuntu-24.04, container: "rust:1-bookworm" }
          - { system: linux-arm64, runner: ubuntu-24.04-arm, container: "rust:1-bookworm" }
          - { system: macos-arm64, runner: macos-15, container: "" }
    runs-on: ${{ matrix.runner }}
    container: ${{ matrix.container }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: deploy/package --output . --for-registries
      - name: The tag names the version
        run: target/release/kauri --version | grep -F "kauri ${GITHUB_REF_NAME#v} "
      - name: The release needs npm's launcher only once
        if: matrix.system != 'linux-x86_64'
        run: rm "kauri-bin-${GITHUB_REF_NAME#v}.tgz"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.system }}
          path: |
            kauri-*.tar.gz*
            kauri_bin-*.whl
            kauri-bin-*.tgz
          if-no-files-found: error

  # CI's own `kauri` has other features than the one that is shipped. .ci/run does not support macOS.
  shipped:
    needs: binary
    strategy:
      matrix:
        include:
          - { system: linux-x86_64, runner: ubuntu-24.04 }
          - { system: linux-arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    container:
      image: rust:1-bookworm
      options: --init --privileged
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.system }}
      - run: tests/deploy/shipped kauri-*.tar.gz

  image:
    needs: shipped
    strategy:
      matrix:
        include:
          - { processor: amd64, system: linux-x86_64, runner: ubuntu-24.04 }
          - { processor: arm64, system: linux-arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.system }}
      - run: mkdir programs && tar -xzf kauri-*.tar.gz --strip-components 1 -C programs
      - run: docker build --file deploy/Containerfile --build-context programs=programs --tag kauri .
      - name: The image stores a record
        run: |
          docker run --detach --name kauri --env KAURI_INSECURE=true kauri
          echo hello | docker exec --interactive kauri kauri produce greetings
          test "$(docker exec kauri kauri consume greetings --exit)" = hello
      - name: Push it
        env:
          TOKEN: ${{ github.token }}
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-${{ matrix.processor }}"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker tag kauri "$image"
          docker push "$image"

  release:
    needs: image
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - name: One image name for both processors
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
      - name: Draft the release
        run: |
          cat kauri-*.sha256 >SHA256SUMS
          sha256sum --check SHA256SUMS
          sha256sum kauri_bin-*.whl kauri-bin-*.tgz >>SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." \
            kauri-*.tar.gz kauri_bin-*.whl kauri-bin-*.tgz SHA256SUMS
