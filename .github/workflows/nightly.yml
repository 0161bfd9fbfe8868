# Runs each part of `make nightly` in its own job. The release workflow calls this one.
name: Nightly

on:
  schedule:
    - cron: "17 4 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  list:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    container: rust:1.95-bookworm
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        run: |
          parts=$(make nightly-parts | sed 's/.*/"&"/' | paste -sd ,)
          echo "parts=[$parts]" >>"$GITHUB_OUTPUT"

  part:
    needs: list
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.list.outputs.parts) }}
    runs-on: ubuntu-latest
    timeout-minutes: 300
    # The container of ci.yml. Podman and the test machines keep their files in /var/tmp.
    container:
      # The external crate uses the newest dependencies, which may require the newest compiler.
      image: ${{ matrix.part == 'external-crate' && 'rust:bookworm' || 'rust:1.95-bookworm' }}
      options: --privileged --init --cgroupns=host
      volumes:
        - /dev:/dev
        - /tmp
        - /var/tmp
    env:
      CARGO_TARGET_DIR: /var/cache/kontiki/target
      PART: ${{ matrix.part }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The previous release is built from the history.
          fetch-depth: ${{ matrix.part == 'upgrade' && '0' || '1' }}
      - uses: actions/cache/restore@v4
        with:
          path: |
            /var/cache/kontiki/target
            /usr/local/cargo/registry
          key: cargo-${{ hashFiles('Cargo.lock') }}
          restore-keys: cargo-
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make nightly PART="$PART"
