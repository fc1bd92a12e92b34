#!/usr/bin/env bash
# Makes the README's build, and prints a directory with copies of its programs, for the benches' MINFS_BIN_DIR.
# `cargo bench` replaces the programs in target/release with ones that have the features of the tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

scripts/setup.sh build >&2
cargo build --locked --release >&2
target="$(realpath "${CARGO_TARGET_DIR:-target}")"
install -D -t "$target/measured" "$target"/release/{metaserver,dataserver,minfs}
echo "$target/measured"
