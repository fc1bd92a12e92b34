# Runs .ci/run for each push to a branch, for each pull request, and before a release.
name: CI

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    container:
      # scripts/setup.sh installs Debian's packages. The image brings Python, because actions/setup-python has no builds
      # for Debian. Keep its version the same as in .python-version.
      # The tests compile C23, which the GCC of Debian 12 does not know.
      image: python:3.15-trixie
      # The tests need FUSE and network namespaces, and a first process that reaps the servers that they kill.
      options: --privileged --init
    env:
      MINFS_CI_CACHE: /var/cache/minfs-ci
    steps:
      - uses: actions/checkout@v6
        with:
          # Some tests read earlier commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version-file: scripts/checks/package.json
      - uses: actions/cache@v5
        with:
          path: ${{ env.MINFS_CI_CACHE }}
          key: ci-${{ hashFiles('Cargo.lock', '.cargo/config.toml', '.github/workflows/ci.yml') }}
      # The checkout belongs to the runner's account, and git refuses a repository of another account.
      - run: chown -R root:root .
      - run: apt-get update && apt-get install -y --no-install-recommends rustup
      # The Rust version is fixed, because a newer Clippy has more lints.
      - run: rustup toolchain install 1.100 --profile minimal --component clippy,rustfmt && rustup default 1.100
      - run: .ci/run
