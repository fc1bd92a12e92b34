#!/usr/bin/env bash
# Runs the unit tests, the tests with clusters of real processes, a part of the console's, and the examples in the documentation.
#
#   scripts/test.sh [ARGUMENT...]                 passes the arguments to cargo test
#   scripts/test.sh --test cluster disk_full      runs the tests in tests/cluster/disk_full.rs
#   scripts/test.sh --long [--full] [PART...]     runs all other tests, on the release build (scripts/checks/long.py)
#   scripts/test.sh --long --list                 lists their parts
#
# Some tests need root, or a program such as etcd. If it cannot be installed, they are skipped; with CI=true they fail. The last
# lines count and name all that did not run.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
scripts/setup.sh build python
# Without its bytecode, each start of boto3 or moto takes more than twice as long.
export PYTHONDONTWRITEBYTECODE='' PYTHONPYCACHEPREFIX="$HOME/.cache/minfs/pycache"
[[ "${1:-}" != --long ]] || exec scripts/checks/long.py "${@:2}"
[[ -n "${MINFS_SKIPS:-}" ]] || exec scripts/checks/tally.py scripts/test.sh "$@"

test_console() {
    if scripts/setup.sh browser || [[ "${CI:-}" == true ]]; then
        scripts/test-console.sh quick
    else
        printf 'tests/console\tChromium is missing (scripts/setup.sh browser)\n' >>"$MINFS_SKIPS"
    fi
}

# Builds the test programs that the arguments choose. Prints the directory of its package and the path of each.
test_programs() {
    cargo test --locked --workspace "$@" --no-run --message-format json-render-diagnostics |
        sed -n 's|.*"manifest_path":"\([^"]*\)/Cargo.toml".*"executable":"\([^"]*/deps/[^"]*\)".*|\1\t\2|p' | sort
}

# Runs the programs that test_programs has listed in a file.
run_each() {
    local package program
    while IFS=$'\t' read -r -u 3 package program; do
        echo "+ $program"
        (cd "$package" && "$program")
    done 3<"$1"
}

# The programs are run without cargo, which would wait for any other build. The cluster tests leave the processors idle for a part of
# their time. The other tests are built meanwhile, with low priority.
run_all() {
    # What a second build would need is not worth its cost for one run.
    export CARGO_INCREMENTAL=0
    local cluster status=0
    cluster="$(test_programs --test cluster | cut -f 2)"
    work="$(mktemp -d)"
    trap 'kill $(jobs -p) 2>/dev/null || true; rm -rf "$work"' EXIT
    (renice -n 19 "$BASHPID" >/dev/null && test_programs --lib --tests >"$work/programs") &
    (set -x && "$cluster")
    wait $!
    # Both the MetaServer's unit tests and those of the other crates must be among them.
    grep -q '/deps/minfs-' "$work/programs"
    grep -q '/deps/minfs_client-' "$work/programs"
    cut -f 2 "$work/programs" | xargs -d '\n' scripts/checks/long.py --check
    # Many of these wait for disks and timers, so they run in two queues.
    local second='/deps/(minfs_[a-z0-9_]+|registrar_etcd)-'
    (
        MINFS_BIN_DIR="${MINFS_BIN_DIR:-${CARGO_TARGET_DIR:-$PWD/target}/debug}" test_console
        run_each <(grep -E "$second" "$work/programs")
    ) >"$work/second" 2>&1 &
    local queue=$!
    run_each <(grep -vE "$second|/deps/cluster-" "$work/programs")
    (set -x && cargo test --locked --workspace --doc)
    wait "$queue" || status=$?
    cat "$work/second"
    return "$status"
}

# The tests that need what is missing say so themselves.
for tool in network prometheus rsync s3 fuse etcd; do
    scripts/setup.sh "$tool" || true
done

if (($# > 0)); then
    (set -x && cargo test --locked "$@")
else
    run_all
fi
