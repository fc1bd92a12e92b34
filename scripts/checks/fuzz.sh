#!/usr/bin/env bash
# Runs the fuzz targets (fuzzing.rs in each crate) with inputs from libFuzzer.
#
#   scripts/checks/fuzz.sh [--seconds N] [--seed N] [--asan] [TARGET...]
#   scripts/checks/fuzz.sh --only-build
#
# Each target runs for N seconds (default 10). It starts with the inputs in fuzz/seeds/ and those that earlier runs found
# useful (fuzz/corpus/, not in git). With the same seed it tries the same inputs, as far as the time allows. An input that
# fails is saved in fuzz/artifacts/. Copy it to fuzz/seeds/ when the cause is fixed: then `cargo test` always tries it. The
# script works with stable Rust. It compiles the crates with targets with coverage, and takes the others from the tests' build.
# An input fails if it panics, runs for 20 seconds, or allocates more than 64 MiB at once.
# With --asan, it compiles everything with nightly Rust and the address sanitizer, which takes minutes.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

# Each target has a directory of seeds.
ALL=(fuzz/seeds/*)
ALL=("${ALL[@]##*/}")

usage() {
    sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" | sed '$d'
    exit 2
}

seconds=10
seed=0 # 0: another one each time
asan=
only_build=
targets=()
while (($# > 0)); do
    case "$1" in
        --seconds)
            [[ "${2:-}" =~ ^[0-9]+$ ]] || usage
            seconds=$2
            shift 2
            ;;
        --seed)
            [[ "${2:-}" =~ ^[0-9]+$ ]] || usage
            seed=$2
            shift 2
            ;;
        --asan) asan=1; shift ;;
        --only-build) only_build=1; shift ;;
        -*) usage ;;
        *)
            [[ " ${ALL[*]} " == *" $1 "* ]] || { echo "fuzz.sh: there is no target '$1'; the targets are: ${ALL[*]}" >&2; exit 2; }
            targets+=("$1")
            shift
            ;;
    esac
done
((${#targets[@]} > 0)) || targets=("${ALL[@]}")

scripts/setup.sh build
if [[ -n "$asan" ]]; then
    rustup run nightly rustc --version >/dev/null || { echo "fuzz.sh: --asan needs nightly Rust" >&2; exit 1; }
    host=$(rustc -vV | sed -n 's/^host: //p')
    # With --target, build scripts get no sanitizer.
    (cd fuzz && RUSTC_WRAPPER=$PWD/rustc-with-coverage RUSTFLAGS="-Zsanitizer=address -Cdebug-assertions" CARGO_TARGET_DIR=$PWD/target \
        cargo +nightly build --locked --release --example fuzz --target "$host")
    programs=fuzz/target/$host/release/examples
else
    (cd fuzz && RUSTC_WRAPPER=$PWD/rustc-with-coverage CARGO_TARGET_DIR=$PWD/../target cargo build --locked --example fuzz)
    programs=target/debug/examples
fi
[[ -z "$only_build" ]] || exit 0

failed=()
for target in "${targets[@]}"; do
    mkdir -p "fuzz/corpus/$target" "fuzz/artifacts/$target"
    log=$(mktemp)
    status=0
    MINFS_FUZZ_TARGET=$target "$programs/fuzz" -max_total_time="$seconds" -seed="$seed" \
        -rss_limit_mb=2048 -malloc_limit_mb=64 -timeout=20 \
        -artifact_prefix="fuzz/artifacts/$target/" \
        "fuzz/corpus/$target" "fuzz/seeds/$target" >"$log" 2>&1 || status=$?
    if ((status == 0)); then
        # The coverage must not be 0: that means a target without instrumentation.
        grep -q 'DONE.*cov: [1-9]' "$log" || status=99
    fi
    if ((status == 0)); then
        echo "$target: $(sed -n 's/.*DONE *\(cov: [0-9]*\).*exec\/s: \([0-9]*\).*/\1, \2 runs a second/p' "$log"), $(sed -n 's/^Done \([0-9]* runs in [0-9]* second(s)\)/\1/p' "$log")"
    else
        failed+=("$target")
        echo "$target: FAILED ($status)"
        tail -n 60 "$log"
    fi
    rm -f "$log"
done
if ((${#failed[@]} > 0)); then
    echo "fuzz.sh: failed: ${failed[*]}; the inputs are in fuzz/artifacts/" >&2
    exit 1
fi
