#!/usr/bin/env bash
# Builds the three programs, or brings them up to date, and prints their directory.
#
#   scripts/build.sh              unoptimized programs for a first try, in target/debug; the tests use the same build
#   scripts/build.sh --release    optimized programs for real use, in target/release
#
# If the C compiler or protoc is missing, it installs them with apt-get, or prints the command for you to run.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
case "$#:${1:-}" in
# There are no examples. But asking for them selects the Cargo features of the tests, so the tests compile nothing again.
0:) profile=debug options=(--bins --examples) ;;
1:--release) profile=release options=(--release) ;;
*) sed -n '2,/^set/s/^# \{0,1\}//p' scripts/build.sh >&2; exit 2 ;;
esac
scripts/setup.sh build >&2
cargo build --locked "${options[@]}" >&2
target="$(cargo metadata --locked --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')"
echo "$target/$profile"
