#!/usr/bin/env bash
# Runs test suites and real programs in two mounts of a cluster of three MetaServers and four DataServers, and prints their counts.
#
#   scripts/mount-suites.sh [--scale N] [--seed S] [SUITE...]
#
#   pjdfstest   the rules of POSIX
#   fsx         a million random reads and writes
#   kills       the same, while leaders and DataServers are killed
#   fio         five kinds of writes, verified through both mounts
#   stress_ng   the stressors for file systems, 10 s each
#   sqlite      2,000 commits from two mounts at once; again with one mount killed
#   git         clone, commit, gc and fsck of 3,000 files
#   cargo       the build of a small crate
#   rsync       rsync -aHX of 3,000 files, there and back
#   postgres    initdb and pgbench; kill -9 of the server and its mount after 10,000 transactions
#   memory      the memory of a mount after a walk of ten million names
#   power       20 losses of power on all machines while a mount writes; the disks are loop devices
#
# Without a name it runs all. --scale N divides the sizes by N. pjdfstest, postgres and power need root. It uses the debug programs, or
# those in MINFS_BIN_DIR: the full sizes need a release build.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
[[ -n "${MINFS_SKIPS:-}" ]] || exec scripts/checks/tally.py scripts/mount-suites.sh "$@"

usage() {
    sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"
    exit 2
}

scale=1
seed=$RANDOM
suites=()
tools=(fuse)
while (($# > 0)); do
    case "$1" in
    --scale) [[ "${2:-}" =~ ^[1-9][0-9]*$ ]] || usage; scale=$2; shift ;;
    --seed) [[ "${2:-}" =~ ^[0-9]+$ ]] || usage; seed=$2; shift ;;
    pjdfstest) suites+=("$1"); tools+=(pjdfstest) ;;
    power) suites+=("$1"); tools+=(ext4) ;;
    fsx | kills) suites+=("$1"); tools+=(exercisers) ;;
    fio | stress_ng | rsync | postgres) suites+=("$1"); tools+=(workloads) ;;
    sqlite | git | cargo | memory) suites+=("$1") ;;
    *) usage ;;
    esac
    shift
done
((${#suites[@]} > 0)) || tools+=(exercisers workloads)

tests=()
[[ "${suites[*]}" == power ]] || tests+=(mount::suites)
[[ "${suites[*]:-power}" != *power* ]] || tests+=(mount::power_loss)

scripts/setup.sh "${tools[@]}"
MINFS_MOUNT_ONLY="${suites[*]}" MINFS_MOUNT_SCALE=$scale MINFS_MOUNT_SEED=$seed \
    cargo test --locked --workspace --test cluster -- --ignored --exact --nocapture --test-threads 1 "${tests[@]}"
