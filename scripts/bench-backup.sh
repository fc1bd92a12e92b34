#!/usr/bin/env bash
# Times backups and restores of `minfs server` beside restic (benches/backup), and the latency of a client meanwhile.
#
#   scripts/bench-backup.sh [--files N] [--large-mib N] [--rounds N] [--latency-seconds S] [--without-restic]
#
# It measures the programs of `cargo build --release`, or those in MINFS_BIN_DIR. restic 0.17 or newer is MINFS_BENCH_RESTIC, or
# `restic` on the PATH (conda-forge has it). The tree has N small files [30000], and so many MiB in large ones [2048]. All data is
# in TMPDIR, which needs seven times the size of the tree.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

case "${1:-}" in
-h | --help) sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2 ;;
esac
if [[ " $* " != *" --without-restic "* ]] && ! command -v "${MINFS_BENCH_RESTIC:-restic}" >/dev/null; then
    echo "bench-backup.sh: restic is missing: install it, or give --without-restic" >&2
    exit 1
fi
MINFS_BIN_DIR="$(scripts/bench-programs.sh)"
export MINFS_BIN_DIR
exec python3 -B benches/backup/backups.py "$@"
