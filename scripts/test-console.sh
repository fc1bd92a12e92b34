#!/usr/bin/env bash
# Tests the console in headless Chromium, against real servers (tests/console/).
#
#   scripts/test-console.sh [-k WORD]           all tests, or those with WORD in their names
#   scripts/test-console.sh quick               those that scripts/test.sh --all runs
#   scripts/test-console.sh large               a million names and 5 GB; prints times and memory
#   scripts/test-console.sh screenshots DIR     pictures of every page: light, dark, and on a phone
#
# It uses the programs in MINFS_BIN_DIR, or else brings the debug build up to date. `large` takes only a release build.
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"

"$root/scripts/setup.sh" browser
if [[ "${1:-}" == large ]]; then
    MINFS_BIN_DIR="$("$root/scripts/bench-programs.sh")"
else
    MINFS_BIN_DIR="${MINFS_BIN_DIR:-$("$root/scripts/build.sh")}"
fi
export MINFS_BIN_DIR
export PYTHONPATH="$root/tests/console:$root/tests/support:$HOME/.cache/minfs/playwright"
case "${1:-}" in
quick)
    words=(wreck dropped odd_names printed_link a_sign_out another_origin metaservers_allow dead_dataserver made_public an_invitation)
    sed -n 's/^ *def \(test_\w*\).*/\1\tleft to scripts\/test.sh --long console/p' "$root"/tests/console/*.py |
        grep --invert-match "${words[@]/#/-e}" >>"${MINFS_SKIPS:-/dev/stderr}"
    exec "$0" "${words[@]/#/-k}"
    ;;
large) python3 -m unittest --verbose large "${@:2}" ;;
screenshots) MINFS_SCREENSHOTS="${2:?name a directory}" python3 -m unittest --verbose test_looks ;;
*) python3 -m unittest discover --verbose --start-directory "$root/tests/console" "$@" ;;
esac
