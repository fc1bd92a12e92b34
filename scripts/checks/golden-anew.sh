#!/usr/bin/env bash
# Runs the test that writes the golden data, and then the one that reads them. A mount hides tests/golden, so it stays as it is.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

copy="$(mktemp -d)"
trap 'rm -rf "$copy"' EXIT
cp -a tests/golden/. "$copy"
unshare --mount bash -es "$copy" <<'END'
mount --bind "$1" tests/golden
cargo test --locked --workspace --test cluster golden_data:: -- --ignored
cargo test --locked --workspace --test cluster golden_data::data_of_another_build
END
