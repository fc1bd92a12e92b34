#!/usr/bin/env bash
# Measures what the history costs in `minfs server` with a mount (benches/history).
#
#   scripts/bench-history.sh [--beside DIR] [--rounds N] [--minutes N]
#
# It measures the programs of `cargo build --release`, or those in MINFS_BIN_DIR. With --beside, it compares their CPU time with
# that of the programs in DIR, in N rounds [5]. It watches the metadata of a busy database for N minutes [40], after 20 minutes
# of warm-up; 0 skips that. All data is in TMPDIR.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

case "${1:-}" in
-h | --help) sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2 ;;
esac
MINFS_BIN_DIR="$(scripts/bench-programs.sh)"
export MINFS_BIN_DIR
scripts/setup.sh fuse >&2
exec python3 -B benches/history/costs.py "$@"
