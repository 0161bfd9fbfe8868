name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  verify:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    # The test tools are Debian packages. The tests start containers and networks, so they need root and the host's devices.
    # Overlay file systems cannot be stacked on the container's own, so /tmp is a volume.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /dev:/dev
        - /tmp
    env:
      CARGO_TARGET_DIR: /var/cache/kontiki/target
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: |
            /var/cache/kontiki/target
            /usr/local/cargo/registry
          key: cargo-${{ hashFiles('Cargo.lock') }}
          restore-keys: cargo-
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  macos:
    runs-on: macos-latest
    timeout-minutes: 90
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup default 1.95
      - run: cargo install --locked --debug --path bins/kontiki
      - run: test -x "$(kontiki envtest)/kube-apiserver"
      - name: A test cluster survives a partition and a restart
        run: |
          printf '%s\n' 'partition server-1' heal 'kill server-2' 'restart server-2' |
            kontiki up --ephemeral --servers 3 --simulated-nodes 1 --fault-commands |
            jq --exit-status --slurp '.[1:] | debug | length == 4 and all(.leader)'
