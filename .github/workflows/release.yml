# Makes a GitHub release for a tag such as v1.2.3. scripts/release.sh makes the files for each architecture.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    container:
      # Programs that are built with the runner's newer C library may not start on Debian 12.
      image: rust:1.100-bookworm
      # buildah needs namespaces and mounts.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
        with:
          # This also fetches the tags, which scripts/release.sh compares with the version.
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to the runner's account, and git refuses a repository of another account.
      - run: chown -R root:root .
      - run: scripts/setup.sh buildah
      - run: scripts/release.sh target/artifacts
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: target/artifacts
          if-no-files-found: error

  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          merge-multiple: true
      # Both architectures make the charts, so this also checks that their charts are identical.
      - run: sha256sum --check SHA256SUMS-*
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes "CHANGELOG.md lists the changes and the upgrade steps." ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
