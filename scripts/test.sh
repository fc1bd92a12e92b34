#!/usr/bin/env bash
# Runs the tests. It goes on after a failure, and lists all failures at the end.
#
#   scripts/test.sh                               what `cargo test` runs: all unit tests, and the main jobs with real servers
#   scripts/test.sh --quick                       formatting, lints, the checks of the manual, and all unit tests
#   scripts/test.sh --all                         all of the above, and the tests that need root, FUSE or other programs
#   scripts/test.sh --rest                        what --all adds to the plain run
#   scripts/test.sh ARGUMENT...                   passes the arguments to cargo test
#   scripts/test.sh --test cluster disk_full      runs the tests in tests/cluster/operations/disk_full.rs
#   scripts/test.sh --long [--full] [PART...]     runs all other tests, on the release build (scripts/checks/long.py)
#   scripts/test.sh --long --list                 lists their parts
#
# The plain run needs only what the build needs, and no root. The other runs install programs such as etcd and Chromium. If
# that is not possible, the steps that need them are skipped; with CI=true they fail. The last lines name all that did not run.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
case "$#:${1:-}" in
*:-h | *:--help) exec sed -n '2,/^set/s/^# \{0,1\}//p' scripts/test.sh ;;
1:*) ;;
*:--quick | *:--all | *:--rest) echo "test.sh: $1 takes no other argument" >&2 && exit 2 ;;
esac

# Many tests wait for disks and timers, so two run on each core.
plain() {
    RUST_TEST_THREADS="${RUST_TEST_THREADS:-$((2 * $(nproc)))}" cargo test --locked --no-fail-fast
}

if (($# == 0)); then
    scripts/setup.sh build
    status=0 result=Passed
    plain || status=$? result=FAILED
    cat <<END

$result in $SECONDS s. This run leaves out:
- formatting, lints and the checks of the manual: scripts/test.sh --quick
- those, and the tests of the mount, the console, faults, etcd, backups and other S3 clients: scripts/test.sh --all
- upgrades, installs and other long tests: scripts/test.sh --long
Each test that is shown as "ignored" above belongs to --all or --long.
END
    exit "$status"
fi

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

# build_tests FILE SELECTION...: builds the servers and these test programs. Writes the directory of its package and the path of
# each test program into FILE. A program that does not compile is missing there, and the others are built all the same.
build_tests() {
    cargo build --locked --keep-going "${@:2}" --message-format json-render-diagnostics |
        sed -n 's|.*"manifest_path":"\([^"]*\)/Cargo.toml".*"executable":"\([^"]*-[0-9a-f]\{16\}\)".*|\1\t\2|p' | sort >"$steps_dir/$1"
}

# test_programs FILE: the names of its test programs. Those of the unit tests are the names of the crates, which begin with `minfs`.
test_programs() {
    sed -E 's|.*/(.*)-[0-9a-f]+$|\1|' "$steps_dir/$1" | sort -u
}

# run_tests NAME [ARGUMENT...]: runs the test programs of this name, without cargo, which would wait for any other build.
run_tests() {
    local package program status=1
    while IFS=$'\t' read -r -u 4 package program; do
        ((status != 1)) || status=0
        (cd "$package" && "$program" "${@:2}") || status=2
    done 4< <(cat "$steps_dir"/*.built | grep "/$1-[0-9a-f]*$" | sort -u)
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

# With the planted bugs, no code is left out. `--all-targets` leaves out the test programs that plain `cargo test` does not run.
check_with_clippy() {
    local clippy=(cargo clippy --locked --keep-going --features minfs/planted-bugs)
    step_if 'cargo clippy --version' "${clippy[@]}" --all-targets -- -D warnings
    step_if 'cargo clippy --version' "${clippy[@]}" --test '*' -- -D warnings
}

check_manual() {
    step_if 'scripts/setup.sh docs && unshare --map-root-user --net true' scripts/docs.py check --bin "$programs"
}

# after_it COMMAND: runs the command, and then helps with the queue.
after_it() {
    "$1"
    work_off_queue
}

quick() {
    check_sources
    step build_tests plain.built --tests
    test_programs plain.built | sed -n '/^minfs/p' >"$steps_dir/queue"
    # Many unit tests wait for disks and timers, so two programs run at a time.
    beside after_it check_with_clippy
    work_off_queue
    check_manual
}

check_ignored_tests() {
    cut -f 2 "$steps_dir"/*.built | sort -u | xargs -d '\n' scripts/checks/long.py --check
}

# The tests with clusters leave the processors idle for a part of their time. These steps use it, with low priority.
use_idle_time() {
    renice -n 19 "$BASHPID" >/dev/null
    check_sources
    check_with_clippy
    # `--examples` selects the features of the tests, so the dependencies that clippy has checked are used again.
    step env RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps --keep-going --lib --bin metaserver --bin dataserver --examples
    # CI runs the fuzzer afterwards.
    [[ "${CI:-}" != true ]] || step scripts/checks/fuzz.sh --only-build
}

check_console() {
    step_if 'scripts/setup.sh browser' env MINFS_BIN_DIR="${MINFS_BIN_DIR:-$programs}" scripts/test-console.sh quick
}

# As `scripts/mount-suites.sh --scale 10 --seed 1 pjdfstest power` does.
check_posix_and_power_cuts() {
    MINFS_MOUNT_ONLY="pjdfstest power" MINFS_MOUNT_SCALE=10 MINFS_MOUNT_SEED=1 \
        run_tests cluster --ignored --exact --nocapture --test-threads 1 mount::suites mount::power_loss
}

rest() {
    step build_tests plain.built --tests
    step build_tests other.built --test '*'
    step check_ignored_tests
    install_tools network prometheus rsync s3 fuse etcd ext4 lint docs browser
    step cargo test --locked --no-fail-fast --tests -- --ignored ::with_root_ ::with_rsync_
    comm -13 <(test_programs plain.built) <(test_programs other.built) | sed '/^cluster$/d' >"$steps_dir/queue"
    # From here on no step calls cargo, which would wait for the builds of this job.
    beside use_idle_time
    beside after_it check_console
    check_manual
    work_off_queue
    ((EUID != 0)) || install_tools pjdfstest
    await_last_beside
    # Only a few of these threads run a test at a time (tests/support/turns.rs).
    step run_tests cluster --test-threads 64
    step_if '((EUID == 0))' check_posix_and_power_cuts
}

if [[ "$1" == --quick ]]; then
    quick
elif [[ "$1" == --all ]]; then
    step plain
    rest
elif [[ "$1" == --rest ]]; then
    rest
else
    install_tools network prometheus rsync s3 fuse etcd
    step cargo test --locked --no-fail-fast "$@"
fi
all_passed
