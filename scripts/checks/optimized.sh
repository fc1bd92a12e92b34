#!/usr/bin/env bash
# Fails unless the programs in DIRECTORY are optimized. Benchmarks and releases take no others.
#
#   scripts/checks/optimized.sh DIRECTORY
set -euo pipefail
minfs="${1:?usage: optimized.sh DIRECTORY}/minfs"
if ! said="$("$minfs" --version --verbose 2>&1)"; then
    echo "$minfs does not run: $said" >&2
    exit 1
fi
# The servers print that note only when they start, and an optimized build does not contain its text.
if [[ "$said" == *"not optimized"* ]] || grep -qsF "this build is not optimized" "$1"/{metaserver,dataserver}; then
    echo "the programs in $1 are not optimized: run 'cargo build --release --locked', and take those in target/release" >&2
    exit 1
fi
