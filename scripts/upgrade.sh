#!/usr/bin/env bash
# Upgrades a running cluster from the last release in CHANGELOG.md to this one, one server at a time, forward and back, with
# kills, while clients write and read (tests/cluster/releases/upgrade.rs). No request may fail.
#
#   scripts/upgrade.sh [-- COMMAND...]
#
# The programs of the last release are built in target/former, which stays for the next run. A COMMAND runs instead of the
# test, and finds them in MINFS_FORMER_PROGRAMS.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

revision="$(sed -n 's/^Commit: `\(.*\)`$/\1/p' CHANGELOG.md | head -n 1)"
case "$#:${1:-}" in
0:) set -- cargo test --locked --test cluster upgrade:: -- --ignored --nocapture ;;
*:--) shift ;;
*) sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2 ;;
esac
commit="$(git rev-parse --verify --quiet "$revision^{commit}")" || {
    echo "upgrade.sh: git does not know the revision '$revision'" >&2
    exit 2
}

scripts/setup.sh build s3
target="${CARGO_TARGET_DIR:-$PWD/target}"
source="$target/former/source"
remove_source() { git worktree remove --force "$source" 2>/dev/null || true; }
remove_source
trap remove_source EXIT
git worktree add --quiet --detach "$source" "$commit"
echo "upgrade.sh: building $(git log -1 --format='%h %s' "$commit")"
(cd "$source" && CARGO_TARGET_DIR="$target/former" cargo build --locked --bins)
MINFS_FORMER_PROGRAMS="$target/former/debug" "$@"
