#!/usr/bin/env bash
# Times everyday work in two mounts (benches/mount) of MinFS and its peers, and on the local disk, one after the other, and prints a table.
#
#   scripts/bench-mount.sh [--scale N] [--rounds N] [--limit SECONDS] [SYSTEM...]
#
# It measures the programs of `cargo build --release`, or those in MINFS_BIN_DIR. --scale N divides the sizes by N. The table has
# the median of the rounds [1]. --limit is for one workload [600]. SYSTEM is minfs, minfs-quota, moosefs, cephfs, local, juicefs or
# seaweedfs [all]. All data is in TMPDIR. It needs root: all servers run in a network namespace of their own.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

case "${1:-}" in
-h | --help) sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2 ;;
esac
MINFS_BIN_DIR="$(scripts/bench-programs.sh)"
export MINFS_BIN_DIR
named=false
peers=()
for argument in "$@"; do
    case "$argument" in
    juicefs | seaweedfs | moosefs | cephfs) named=true; peers+=("$argument") ;;
    minfs | minfs-quota | local) named=true ;;
    esac
done
$named || peers=(juicefs seaweedfs moosefs cephfs)
scripts/setup.sh fuse network "${peers[@]}" >&2
exec unshare --net sh -c 'ip link set lo up && exec python3 -B benches/mount/bench.py "$@"' sh "$@"
