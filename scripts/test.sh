#!/usr/bin/env bash
# Runs every test: unit tests, tests with clusters of real processes, and the examples in the documentation.
#
#   scripts/test.sh [ARGUMENT...]                 passes the arguments to cargo test
#   scripts/test.sh --test cluster disk_full      runs the tests in tests/cluster/disk_full.rs
#
# Some tests need a real etcd. If it is missing and cannot be installed, these tests are skipped, and a message says so
# before and after the run. With CI=true this is a failure.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

banner() {
    local line
    printf '%s\n' "" "############################################################"
    for line in "$@"; do printf '#  %s\n' "$line"; done
    printf '%s\n' "############################################################" ""
}

scripts/setup.sh build
# The tests with network partitions also need root. Without it they are skipped, and say so. In CI they fail.
scripts/setup.sh network || true
# So it is with Prometheus and the tests of the alerts.
scripts/setup.sh prometheus || true
# And with rsync and the test of `minfs sync`.
scripts/setup.sh rsync || true
# And with the S3 server and the test of backups.
scripts/setup.sh s3 || true
if ! command -v etcd >/dev/null && ! scripts/setup.sh etcd; then
    if [[ "${CI:-}" == true ]]; then
        echo "test.sh: etcd is missing, and CI skips no tests" >&2
        exit 1
    fi
    export MINFS_SKIP_ETCD=1
fi
if [[ -n "${MINFS_SKIP_ETCD:-}" ]]; then
    if [[ "${CI:-}" == true ]]; then
        echo "test.sh: MINFS_SKIP_ETCD is set, and CI skips no tests" >&2
        exit 1
    fi
    banner "THE TESTS WITH A REAL ETCD ARE SKIPPED."
fi

if (($# > 0)); then
    (set -x && cargo test --locked "$@")
else
    (set -x && cargo test --locked --workspace --lib --bins --tests)
    (set -x && cargo test --locked --workspace --doc)
fi

[[ -z "${MINFS_SKIP_ETCD:-}" ]] || banner "Passed, but THE TESTS WITH A REAL ETCD WERE SKIPPED."
