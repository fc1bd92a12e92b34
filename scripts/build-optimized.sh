#!/usr/bin/env bash
# Builds the programs of a package, with link-time and profile-guided optimization (docs/decisions/0030-profile-guided.md).
#
#   scripts/build-optimized.sh     prints the directory with the programs, for MINFS_BIN_DIR
#
# It builds programs that count what they do, runs tests/cluster/training.rs with them, and builds them again with these
# counts. That takes about twice as long as a release build. A second run builds nothing if the programs have not changed.
# LLVM_PROFDATA names llvm-profdata, where Rust does not come from rustup.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

(($# == 0)) || { sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" | sed '$d'; exit 2; }
# Only the directory goes to the standard output.
exec 3>&1 >&2

scripts/setup.sh build
profdata="${LLVM_PROFDATA:-$(rustc --print target-libdir)/../bin/llvm-profdata}"
command -v "$profdata" >/dev/null || rustup component add llvm-tools || true
command -v "$profdata" >/dev/null || {
    echo "build-optimized.sh: $profdata is missing: run 'rustup component add llvm-tools', or set LLVM_PROFDATA"
    exit 1
}

work="$(realpath -m "${CARGO_TARGET_DIR:-target}")/pgo"
host="$(rustc --print host-tuple)"
programs="$work/$host/dist"

# build FLAG. With --target, the flag does not apply to build scripts and macros.
build() {
    local flags
    read -ra flags <<<"${RUSTFLAGS:-}"
    flags+=("$1")
    CARGO_ENCODED_RUSTFLAGS="$(IFS=$'\x1f' && echo "${flags[*]}")" \
        cargo build --locked --profile dist --bins --target "$host" --target-dir "$work"
}

build -Cprofile-generate
# A profile belongs to these programs and this training.
profile="$work/$(cat "$programs"/{metaserver,dataserver,minfs} tests/cluster/training.rs | sha256sum | cut -c1-16).profdata"
if [[ ! -e "$profile" ]]; then
    counts="$(mktemp -d "$work/counts.XXXXXX")"
    trap 'rm -rf "$counts"' EXIT
    MINFS_BIN_DIR="$programs" MINFS_TRAINING_FILES=4000 LLVM_PROFILE_FILE="$counts/%m.profraw" \
        cargo test --locked --test cluster training:: -- --test-threads 1
    "$profdata" merge --output "$counts/all" "$counts"/*.profraw
    mv "$counts/all" "$profile"
fi
build "-Cprofile-use=$profile"
# The next run puts the counting programs into the same directory first.
install -D -t "$work/bin" "$programs"/{metaserver,dataserver,minfs}
echo "$work/bin" >&3
