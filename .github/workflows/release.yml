# Runs all tests, then signs the artifacts. For a tag, attaches them to a draft release. See docs/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  nightly:
    uses: ./.github/workflows/nightly.yml

  # Runs third-party build scripts, so it is not given the signing key.
  build:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    container: rust:1.95-trixie
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the build tools, including Node.js, and build
        run: make dist-build
      - name: Archive the output, to preserve file modes
        run: tar -cf build.tar -C target/dist kontiki kontiki-store book completions licenses sbom.cdx.json
      - uses: actions/upload-artifact@v4
        with:
          name: build-${{ runner.arch }}
          path: build.tar

  # Has the signing key, so it must not run the build's output or let it replace a file of the checkout.
  package:
    needs: [test, nightly, build]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    environment: release
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: build-${{ runner.arch }}
          path: target/download
      - run: mkdir -p target/dist
      - run: tar -xf target/download/build.tar -C target/dist kontiki kontiki-store book completions licenses sbom.cdx.json
      - run: bins/xtask/setup.sh target/peers dist
      - run: command -v podman || bins/xtask/setup.sh target/peers container
      - name: Create and sign the packages and the image
        env:
          KEY: ${{ secrets.SIGNING_KEY }}
        run: |
          (umask 077 && echo "${KEY:?set the secret SIGNING_KEY}" >"$RUNNER_TEMP/key")
          sudo make dist-pack dist-image SIGNING_KEY="$RUNNER_TEMP/key" SOURCE_DATE_EPOCH="$(git log -1 --format=%ct)"
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ runner.arch }}
          path: |
            target/dist/kontiki-*-linux-*
            target/dist/kontiki_*.deb
            target/dist/kontiki-*.rpm

  # Follows the README's installation commands with the Debian package.
  install:
    needs: package
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /dev:/dev
        - /var/tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: "*-X64"
          merge-multiple: true
          path: target/dist
      - run: tar -xf target/dist/build.tar -C target/dist kontiki
      - run: bins/xtask/setup.sh target/peers build test machines
      - run: KONTIKI=target/dist/kontiki KONTIKI_PEERS="$PWD/target/peers/usr/bin" tests/e2e/release/package.sh

  draft:
    if: github.ref_type == 'tag'
    needs: install
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: packages-*
          merge-multiple: true
          path: release
      - run: bins/xtask/setup.sh target/peers dist
      - name: Sign the checksums of both architectures
        env:
          KEY: ${{ secrets.SIGNING_KEY }}
        run: |
          (umask 077 && echo "$KEY" >"$RUNNER_TEMP/key")
          cp bins/xtask/package/install.sh release
          bins/xtask/package/sign.sh release "$RUNNER_TEMP/key"
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file CHANGELOG.md release/*
        env:
          GH_TOKEN: ${{ github.token }}
