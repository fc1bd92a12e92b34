#!/usr/bin/env bash
# Prints the directory with the programs that the benchmarks measure: MINFS_BIN_DIR, or else copies of the release build.
# They are copies because `cargo bench` replaces the programs in target/release with ones that have the features of the tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
programs="${MINFS_BIN_DIR:-}"
if [[ -z "$programs" ]]; then
    built="$(scripts/build.sh --release)"
    programs="$(dirname "$built")/measured"
    install -D -t "$programs" "$built"/{metaserver,dataserver,minfs}
fi
scripts/checks/optimized.sh "$programs"
realpath "$programs"
