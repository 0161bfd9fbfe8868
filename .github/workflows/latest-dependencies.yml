# Applications resolve our dependencies without our lock file, so a new release can break them between our commits.
name: Latest dependencies

on:
  schedule:
    - cron: "17 4 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  embedder:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: rust:bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: cargo xtask embedder
