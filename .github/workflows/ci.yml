# Runs .ci/run for each push and pull request.
name: CI

on: [push, pull_request]

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    container:
      # scripts/setup.sh installs Debian's packages. The Rust version is fixed, because a newer Clippy has more lints.
      # The tests compile C23, which the GCC of Debian 12 does not know.
      image: rust:1.100-trixie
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
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version-file: scripts/checks/package.json
      - uses: actions/cache@v5
        with:
          path: ${{ env.MINFS_CI_CACHE }}
          key: ci-${{ hashFiles('Cargo.lock', '.cargo/config.toml', '.github/workflows/ci.yml') }}
      # The checkout belongs to the runner's account, and git refuses a repository of another account.
      - run: chown -R root:root .
      - run: rustup component add clippy rustfmt
      - run: .ci/run
