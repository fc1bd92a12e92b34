#!/usr/bin/env bash
# Counts the serial round trips and the bytes of daily work in a mount whose servers are far away (benches/mount/latency.py).
#
#   scripts/bench-latency.sh [--round-trip MS] [--mbit N] [--only REGEX] [--limit SECONDS] [SYSTEM...]
#
# It measures the programs of `cargo build --release`, or those in MINFS_BIN_DIR. The link has a round trip of 20 ms and
# 1000 Mbit/s by default. --only selects workloads by name, and --limit is for one workload [300]. SYSTEM is minfs, juicefs or
# moosefs [minfs]. It fails if MinFS exceeds a limit in benches/mount/latency_work.py. It needs root.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

needed=(fuse network)
for argument in "$@"; do
    case "$argument" in
    -h | --help) sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2 ;;
    juicefs | moosefs) needed+=("$argument") ;;
    esac
done
MINFS_BIN_DIR="$(scripts/bench-programs.sh)"
export MINFS_BIN_DIR
scripts/setup.sh "${needed[@]}" >&2
exec unshare --net --mount python3 -B "$PWD/benches/mount/latency.py" "$@"
