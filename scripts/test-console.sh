#!/usr/bin/env bash
# Tests the console in headless Chromium, against real servers (tests/console/).
#
#   scripts/test-console.sh [-k WORD]           all tests, or those with WORD in their names
#   scripts/test-console.sh quick               those that scripts/test.sh runs
#   scripts/test-console.sh large               a million names and 5 GB; prints times and memory
#   scripts/test-console.sh screenshots DIR     pictures of every page: light, dark, and on a phone
#
# It builds nothing. It uses the debug programs, or those in MINFS_BIN_DIR: `large` needs a release build.
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"

"$root/scripts/setup.sh" browser
export PYTHONPATH="$root/tests/console:$HOME/.cache/minfs/playwright" PYTHONDONTWRITEBYTECODE=1
case "${1:-}" in
quick) exec "$0" -k wreck -k dropped -k odd_names -k printed_link -k another_origin -k metaservers_allow -k dead_dataserver -k made_public ;;
large) python3 -m unittest --verbose large "${@:2}" ;;
screenshots) MINFS_SCREENSHOTS="${2:?name a directory}" python3 -m unittest --verbose test_looks ;;
*) python3 -m unittest discover --verbose --start-directory "$root/tests/console" "$@" ;;
esac
