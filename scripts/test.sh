#!/usr/bin/env bash
# Runs every test: unit tests, tests with clusters of real processes, the console in a browser, and the examples in the documentation.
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

test_console() {
    if scripts/setup.sh browser || [[ "${CI:-}" == true ]]; then
        scripts/test-console.sh quick
    else
        banner "THE TESTS OF THE CONSOLE ARE SKIPPED: THEY NEED CHROMIUM."
    fi
}

# Builds the test programs that the arguments choose. Prints the directory of its package and the path of each.
test_programs() {
    cargo test --locked --workspace "$@" --no-run --message-format json-render-diagnostics |
        sed -n 's|.*"manifest_path":"\([^"]*\)/Cargo.toml".*"executable":"\([^"]*/deps/[^"]*\)".*|\1\t\2|p' | sort
}

# The programs are run without cargo, which would wait for any other build. The cluster tests leave the processors idle for a part of
# their time. The other tests are built meanwhile, with low priority.
run_all() {
    # What a second build would need is not worth its cost for one run.
    export CARGO_INCREMENTAL=0
    local cluster package program status=0
    cluster="$(test_programs --test cluster | cut -f 2)"
    work="$(mktemp -d)"
    trap 'kill $(jobs -p) 2>/dev/null || true; rm -rf "$work"' EXIT
    (renice -n 19 "$BASHPID" >/dev/null && test_programs --lib --tests >"$work/programs") &
    (set -x && "$cluster")
    wait $!
    # Both the MetaServer's unit tests and those of the other crates must be among them.
    grep -q '/deps/minfs-' "$work/programs"
    grep -q '/deps/minfs_client-' "$work/programs"
    MINFS_BIN_DIR="${MINFS_BIN_DIR:-${CARGO_TARGET_DIR:-$PWD/target}/debug}" test_console >"$work/console" 2>&1 &
    while IFS=$'\t' read -r -u 3 package program; do
        [[ "$program" == "$cluster" ]] || (cd "$package" && set -x && "$program")
    done 3<"$work/programs"
    (set -x && cargo test --locked --workspace --doc)
    wait $! || status=$?
    cat "$work/console"
    return "$status"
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
# And with FUSE and the tests of the mount.
scripts/setup.sh fuse || true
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
    run_all
fi

[[ -z "${MINFS_SKIP_ETCD:-}" ]] || banner "Passed, but THE TESTS WITH A REAL ETCD WERE SKIPPED."
