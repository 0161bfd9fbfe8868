name: Packages

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  dist:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          make dist
      - uses: actions/upload-artifact@v4
        with:
          name: kontiki-${{ matrix.architecture }}
          path: |
            target/dist/kontiki-*.tar.gz
            target/dist/kontiki_*.deb
            target/dist/kontiki-*.rpm
            target/dist/SHA256SUMS
