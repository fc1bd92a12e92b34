#!/usr/bin/env bash
# Compares the MetaServer with a three-node etcd that does the same work, in turns (benches/metadata).
#
#   scripts/bench.sh [--quick | --save | --out DIR] [OPTION...]
#   scripts/bench.sh --verify-flush
#
# A full run takes about forty minutes and needs a machine that does nothing else. The results (tables, and every round
# as CSV) go to target/bench, to DIR, or with --save to docs/performance. methods.md there says what is measured
# and how to read it. --quick checks in half a minute that everything works. --verify-flush only counts every node's
# flushes with strace while creates are acknowledged. A full run does this, too, before it measures.
#
#   --rounds N          how often each case is measured                [5]
#   --seconds S         how long each case is measured                 [3]
#   --warm-up S         how long the same load runs before that        [0.7]
#   --clients N,...     clients in a closed loop                       [1,64,256,1024]
#   --connections N     the most connections that they share           [16]
#   --operations O,...  stat stat-follower list mixed create delete allocate finalize   [all]
#   --systems S,...     minfs minfs-lease etcd                         [all]
#   --files N           from which stat chooses                        [10000]
#
# It measures the programs of `cargo build --release`, or those in MINFS_BIN_DIR.
# MINFS_BENCH_DATA is the directory for all servers' data [target]. The script always ends its processes and
# deletes these data, also when the run fails or is interrupted.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

usage() {
    sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" | sed '$d'
    exit 2
}

die() {
    echo "bench.sh: $*" >&2
    exit 1
}

verify=
for argument in "$@"; do
    case "$argument" in
        -h | --help) usage ;;
        --verify-flush) verify=1 ;;
    esac
done

command -v etcd >/dev/null || die "etcd is missing: install Debian's etcd-server"
if ! command -v strace >/dev/null; then
    [[ -z "$verify" ]] || die "strace is missing: install Debian's strace"
    echo "bench.sh: strace is missing (Debian's strace): flushes will not be counted" >&2
fi
MINFS_BIN_DIR="$(scripts/bench-programs.sh)"
export MINFS_BIN_DIR

cargo bench --locked --bench metadata --no-run

# The servers' data are in this directory, which is deleted at the end. Tests lock their ports in a shared directory.
ports="${TMPDIR:-/tmp}/minfs-test-ports"
mkdir -p "$ports" "${MINFS_BENCH_DATA:=target}"
work=$(mktemp -d "$(realpath "$MINFS_BENCH_DATA")/bench-data.XXXXXX")
ln -s "$(realpath "$ports")" "$work/minfs-test-ports"

run=
clean() {
    trap - EXIT INT TERM
    if [[ -n "$run" ]]; then
        # All processes of the run are in its process group.
        kill -KILL -- "-$run" 2>/dev/null || true
        wait "$run" 2>/dev/null || true
    fi
    rm -rf "$work"
}
trap clean EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# The run gets its own process group.
set -m
TMPDIR=$work cargo bench --locked --bench metadata -- "$@" &
run=$!
set +m
wait "$run"
