#!/usr/bin/env bash
# Causes random faults in a cluster of real processes and checks every answer that the clients got (tests/faults).
#
#   scripts/faults.sh [--seconds N] [--seed S] [--only WORDS] [--release]
#
# Faults happen for N seconds (default 120); the start and the checks take additional time. The seed decides which faults
# happen in which order. The default is a random seed, which is printed. --only selects the faults whose names contain one
# of the words; commas separate the words ("kill -9,disk full"). Partitions and a full disk need root.
# Half of the seeds use lease reads. --only lease always does, with a long lease: it cuts the leader off and restarts its followers.
# Some clients use two mounts, if this machine has FUSE.
# The fault "repeated restore" has a cluster of its own. It runs for a tenth of the time, or all of it if --only names it.
# So have the faults of the DataServers' disks. They run beside the others, or alone with --only "data disks".
# --only mounts kills and freezes two mounts, and checks what they and S3 read (tests/mount/histories.py). It runs only by this name.
# Then a mount copies a tree over a slow link, which needs root, and without DataServers (tests/mount/outages.py): 90 s more.
# The script always removes its processes, network namespaces, mounts and directories, also when it fails.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
[[ -n "${MINFS_SKIPS:-}" ]] || exec scripts/checks/tally.py scripts/faults.sh "$@"

usage() {
    sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" | sed '$d'
    exit 2
}

number() {
    [[ "${2:-}" =~ ^[0-9]+$ ]] || { echo "faults.sh: $1 needs a number, not '${2:-}'" >&2; exit 2; }
}

seconds=120
seed=$((RANDOM * 32768 + RANDOM))
only=
profile=()
while (($# > 0)); do
    case "$1" in
        --seconds) number "$@"; seconds=$2; shift 2 ;;
        --seed) number "$@"; seed=$2; shift 2 ;;
        --only) only=${2:?}; shift 2 ;;
        --release) profile=(--release); shift ;;
        *) usage ;;
    esac
done

scripts/setup.sh fuse || true
if [[ "$only" == mounts ]]; then
    scripts/setup.sh s3 network
    cargo_test=(cargo test --locked "${profile[@]}" --workspace --test cluster -- --ignored --exact --nocapture)
    status=0
    MINFS_FAULT_SECONDS=$seconds MINFS_FAULT_SEED=$seed "${cargo_test[@]}" mount::histories || status=$?
    # The slow link must not become a part of this machine's network.
    ((EUID != 0)) || cargo_test=(unshare --net sh -c 'ip link set lo up && exec "$@"' sh "${cargo_test[@]}")
    "${cargo_test[@]}" mount::outages || status=$?
    exit "$status"
fi
cargo test --locked "${profile[@]}" --workspace --test faults --no-run

# The cluster's data are in this directory, which is deleted at the end. Tests lock their ports in a shared directory.
ports="${TMPDIR:-/tmp}/minfs-test-ports"
mkdir -p "$ports"
work=$(mktemp -d)
ln -s "$ports" "$work/minfs-test-ports"

run=
clean() {
    trap - EXIT INT TERM
    local ours=" "
    if [[ -n "$run" ]]; then
        ours=" $(pgrep -g "$run" | tr '\n' ' ' || true)"
        # All processes of the test are in its process group.
        kill -KILL -- "-$run" 2>/dev/null || true
        wait "$run" 2>/dev/null || true
    fi
    local name process n at
    while read -r name _; do
        [[ "$name" =~ ^minfs-test-([0-9a-f]+)-([0-9]+)$ ]] || continue
        process=${BASH_REMATCH[1]}
        n=${BASH_REMATCH[2]}
        # Skip it if another test still runs. (A process that was just killed may still be visible.)
        [[ "$ours" != *" $((16#$process)) "* && -e "/proc/$((16#$process))" ]] && continue
        ip netns del "$name" || true
        # The namespace and its links may exist for a while after its name is deleted.
        ip link del "mfp$process-$n" 2>/dev/null || true
        ip link del "mft$process-$n" 2>/dev/null || true
        ip link del "mfb$process" 2>/dev/null || true
    done < <(ip netns list 2>/dev/null || true)
    while read -r name at _; do
        [[ "$at" == "$work"/* ]] && umount -l "$at"
    done </proc/mounts
    rm -rf "$work"
}
trap clean EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

tests=(histories_are_linearizable)
if [[ "$only" == *restore && "$only" != *,* ]]; then
    tests=(repeated_restores)
elif [[ "$only" == "data disks" ]]; then
    tests=(data_disks)
elif [[ -z "$only" ]]; then
    tests+=(repeated_restores data_disks)
elif [[ "$only" =~ repeated|restore ]]; then
    tests+=(repeated_restores)
fi

echo "faults.sh: --seconds $seconds --seed $seed"
# The test gets its own process group.
set -m
MINFS_FAULT_SECONDS=$seconds MINFS_FAULT_SEED=$seed MINFS_FAULT_ONLY=$only TMPDIR=$work \
    cargo test --locked "${profile[@]}" --workspace --test faults -- --include-ignored --nocapture --test-threads "${#tests[@]}" "${tests[@]}" &
run=$!
set +m
wait "$run" && status=0 || status=$?
if ((status != 0)); then
    echo "faults.sh: failed; to repeat it: scripts/faults.sh --seconds $seconds --seed $seed ${only:+--only \"$only\"} ${profile[*]}" >&2
fi
exit "$status"
