#!/usr/bin/env bash
# Runs the checks and the tests, the cheap ones first. It goes on after a failure, and lists all failures at the end.
#
#   scripts/test.sh --quick                       formatting, lints, the checks of the manual, and all unit tests
#   scripts/test.sh                               those, the tests with real servers, and a part of the console's
#   scripts/test.sh ARGUMENT...                   passes the arguments to cargo test
#   scripts/test.sh --test cluster disk_full      runs the tests in tests/cluster/disk_full.rs
#   scripts/test.sh --long [--full] [PART...]     runs all other tests, on the release build (scripts/checks/long.py)
#   scripts/test.sh --long --list                 lists their parts
#
# Some steps need root, or a program such as etcd. If it cannot be installed, they are skipped; with CI=true they fail. The last
# lines count and name all that did not run.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
case "$#:${1:-}" in
*:-h | *:--help) exec sed -n '2,/^set/s/^# \{0,1\}//p' scripts/test.sh ;;
1:--quick) ;;
*:--quick) echo "test.sh: --quick takes no other argument" >&2 && exit 2 ;;
esac
scripts/setup.sh build python
# Without its bytecode, each start of boto3 or moto takes more than twice as long.
export PYTHONDONTWRITEBYTECODE='' PYTHONPYCACHEPREFIX="$HOME/.cache/minfs/pycache"
[[ "${1:-}" != --long ]] || exec scripts/checks/long.py "${@:2}"
[[ -n "${MINFS_FAILURES:-}" ]] || exec scripts/checks/tally.py scripts/test.sh "$@"
source scripts/checks/steps.sh
programs="${CARGO_TARGET_DIR:-$PWD/target}/debug"

# The tests that need what is missing say so themselves.
install_tools() {
    local tool
    for tool in "$@"; do
        scripts/setup.sh "$tool" || true
    done
}

# Builds the servers and all test programs. Writes the directory of its package and the path of each test program into the file
# `built`. A program that does not compile is missing there, and the others are built all the same. All builds name the whole
# workspace: with fewer packages, cargo would choose other features and compile the dependencies again.
build_tests() {
    cargo build --locked --workspace --keep-going --tests --message-format json-render-diagnostics |
        sed -n 's|.*"manifest_path":"\([^"]*\)/Cargo.toml".*"executable":"\([^"]*/deps/[^"]*\)".*|\1\t\2|p' | sort >"$steps_dir/built"
}

# The names of the test programs that were built. Those of the unit tests are the names of the crates, which begin with `minfs`.
test_programs() {
    sed -E 's|.*/deps/(.*)-[0-9a-f]+$|\1|' "$steps_dir/built" | sort -u
}

# run_tests NAME: runs the test programs of this name, without cargo, which would wait for any other build.
run_tests() {
    local package program status=1
    while IFS=$'\t' read -r -u 4 package program; do
        ((status != 1)) || status=0
        (cd "$package" && "$program") || status=2
    done 4< <(grep "/deps/$1-[0-9a-f]*$" "$steps_dir/built")
    ((status != 1)) || echo "$1 was not built"
    return "$status"
}

# Takes one name after the other from the file `queue` and runs its tests. Several of these can share the queue.
work_off_queue() {
    local name
    while read -r -u 3 name; do
        if mkdir "$steps_dir/taken-$name" 2>/dev/null; then
            step run_tests "$name"
        fi
    done 3<"$steps_dir/queue"
}

check_sources() {
    step_if 'cargo fmt --version' cargo fmt --all --check
    step_if 'scripts/setup.sh lint' scripts/checks/lint.sh
}

# With the planted bugs, no code is left out.
check_with_clippy() {
    step_if 'cargo clippy --version' \
        cargo clippy --locked --workspace --all-targets --keep-going --features minfs/planted-bugs -- -D warnings
    work_off_queue
}

quick() {
    check_sources
    step build_tests
    test_programs | sed -n '/^minfs/p' >"$steps_dir/queue"
    # Many unit tests wait for disks and timers, so two programs run at a time.
    beside check_with_clippy
    work_off_queue
    step_if 'scripts/setup.sh docs && unshare --map-root-user --net true' scripts/docs.py check --bin "$programs"
    await_beside
}

check_ignored_tests() {
    cut -f 2 "$steps_dir/built" | xargs -d '\n' scripts/checks/long.py --check
}

# The tests with clusters leave the processors idle for a part of their time. These steps use it, with low priority.
use_idle_time() {
    renice -n 19 "$BASHPID" >/dev/null
    step cargo test --locked --workspace --doc --no-fail-fast
    step env RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --keep-going
    # CI runs the fuzzer afterwards.
    [[ "${CI:-}" != true ]] || step scripts/checks/fuzz.sh --only-build
}

check_console() {
    step_if 'scripts/setup.sh browser' env MINFS_BIN_DIR="${MINFS_BIN_DIR:-$programs}" scripts/test-console.sh quick
    work_off_queue
}

with_servers() {
    step check_ignored_tests
    install_tools network prometheus rsync s3 fuse etcd
    test_programs | sed '/^minfs/d; /^cluster$/d' >"$steps_dir/queue"
    beside check_console
    work_off_queue
    await_beside
    beside use_idle_time
    step run_tests cluster
}

if (($# == 0)); then
    quick
    with_servers
elif [[ "$1" == --quick ]]; then
    quick
else
    install_tools network prometheus rsync s3 fuse etcd
    [[ " $* " =~ \ (-p|--package|--workspace) ]] || set -- --workspace "$@"
    step cargo test --locked --no-fail-fast "$@"
fi
all_passed
