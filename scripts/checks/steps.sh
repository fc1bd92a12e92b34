# shellcheck shell=bash
# The steps of scripts/test.sh and .ci/run, which source this file. A step that fails does not end the run: its name goes into
# the file MINFS_FAILURES, which tally.py prints at the end. No step is repeated, and no step has a time limit.

steps_dir="$(mktemp -d)"
beside_jobs=()
trap 'rm -rf "$steps_dir"' EXIT
# A step that handles the signal itself must not count as a failure after which the run goes on. tally.py ends the background jobs.
trap 'exit 130' INT

# step COMMAND...: runs the command. `set -e` does not hold inside a function that is given here.
step() {
    printf '\n=== %s\n' "$*"
    local begun=$SECONDS result=passed
    if ! "$@"; then
        result=FAILED
        printf '%s\n' "$*" | tee -a "$steps_dir/failed" >>"$MINFS_FAILURES"
    fi
    printf '=== %s in %s s: %s\n' "$result" "$((SECONDS - begun))" "$*"
}

# step_if CONDITION COMMAND...: a step that needs a tool. If the shell command CONDITION fails, the step counts as skipped. CI
# runs it in any case, so that it fails there.
step_if() {
    if bash -c "$1" >/dev/null || [[ "${CI:-}" == true ]]; then
        step "${@:2}"
    else
        printf '%s\t%s\n' "${*:2}" "this has failed: $1" >>"$MINFS_SKIPS"
    fi
}

# beside COMMAND...: runs steps in the background. Their output waits for await_beside.
beside() {
    "$@" >"$steps_dir/beside-${#beside_jobs[@]}" 2>&1 </dev/null &
    beside_jobs+=($!)
}

await_last_beside() {
    local n=$((${#beside_jobs[@]} - 1))
    wait "${beside_jobs[n]}" || echo "a job in the background has ended early" | tee -a "$steps_dir/failed" >>"$MINFS_FAILURES"
    cat "$steps_dir/beside-$n"
    unset "beside_jobs[n]"
}

await_beside() {
    while ((${#beside_jobs[@]} > 0)); do
        await_last_beside
    done
}

# Whether all steps of this script have passed.
all_passed() {
    await_beside
    [[ ! -e "$steps_dir/failed" ]]
}
