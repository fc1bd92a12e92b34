#!/usr/bin/env bash
# Makes the files of a release for this machine's architecture: an archive of the programs, the Debian package, the container
# image, the Helm charts, and their checksums. docs/guides/install.md lists the files.
#
#   scripts/release.sh [DIRECTORY]     writes them there [target/artifacts], and prints their paths
#
# It runs scripts/build-optimized.sh once, which takes about twice as long as a release build. With MINFS_BIN_DIR it packs the
# programs in that directory. If the commit has a tag that begins with `v`, the tag and the changelog must name the version in
# Cargo.toml, and all changes must be committed. Without such a tag, the files are only a trial.
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
# The C library of Debian 12, the oldest system that a release supports.
oldest_libc=2.36
charts=(minfs minfs-csi)
umask 022

fail() {
    echo "release.sh: $1" >&2
    exit 1
}

check_machine() {
    local tool libc
    for tool in git dpkg-deb; do
        command -v "$tool" >/dev/null || fail "$tool is missing: a release needs Debian and git"
    done
    for tool in buildah strip; do
        command -v "$tool" >/dev/null || fail "$tool is missing: run 'scripts/setup.sh buildah'"
    done
    # The programs run here while they are packed, so they cannot need a newer C library than this machine has.
    libc="$(getconf GNU_LIBC_VERSION | cut -d' ' -f2)"
    dpkg --compare-versions "$libc" le "$oldest_libc" ||
        fail "this machine has glibc $libc, but a release must run with $oldest_libc: use Debian 12, for example in a container"
}

check_sources() {
    local chart field found tag tags
    git ls-files --error-unmatch Cargo.toml >/dev/null || fail "$root must be a git checkout"
    for chart in "${charts[@]}"; do
        for field in version appVersion; do
            found="$(sed -n "s/^$field: //p" "ops/helm/$chart/Chart.yaml" | tr -d '"')"
            [[ "$found" == "$version" ]] || fail "$field is $found in ops/helm/$chart/Chart.yaml, but Cargo.toml says $version"
        done
    done
    tags="$(git tag --points-at HEAD --list 'v*')"
    if [[ -z "$tags" ]]; then
        echo "release.sh: this commit has no tag v$version, so these files are only a trial" >&2
        return
    fi
    for tag in $tags; do
        [[ "$tag" == "v$version" ]] || fail "this commit has the tag $tag, but Cargo.toml says $version"
    done
    found="$(awk '/^## (Unreleased|[0-9])/ { print $2; exit }' CHANGELOG.md)"
    [[ "$found" == "$version" ]] || fail "the newest section of CHANGELOG.md is '$found', but the tag is $tags"
    git diff --quiet HEAD || fail "the files differ from the tag $tags: see 'git status'"
}

check_programs() {
    local program said
    for program in minfs metaserver dataserver; do
        said="$("$MINFS_BIN_DIR/$program" --version)" || fail "$MINFS_BIN_DIR/$program is missing, or does not run"
        said="${said%%$'\n'*}"
        [[ "$said" == "$program $version" ]] || fail "$MINFS_BIN_DIR/$program says '$said', but Cargo.toml says $version"
    done
    scripts/checks/optimized.sh "$MINFS_BIN_DIR"
}

# pack PARENT NAME FILE. The result depends only on the files and the commit, so all architectures make identical charts,
# and the checksums of each architecture can list them.
pack() {
    tar --create --directory "$1" --sort name --mtime "@$(git log -1 --format=%ct)" --format gnu \
        --owner 0 --group 0 --numeric-owner --mode u=rwX,go=rX "$2" | gzip --no-name >"$3"
}

case "$#:${1:-}" in
0: | 1:[!-]*) ;;
*) sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2 ;;
esac
out="$(realpath -m "${1:-${CARGO_TARGET_DIR:-$root/target}/artifacts}")"
[[ -z "${MINFS_BIN_DIR:-}" ]] || MINFS_BIN_DIR="$(realpath -m "$MINFS_BIN_DIR")"
cd "$root"
version="$(sed -n '/^version = "\(.*\)"$/{s//\1/p;q}' Cargo.toml)"
check_machine
check_sources
architecture="$(dpkg --print-architecture)"

# The files are made in an empty directory, so the checksums cover nothing older, and a failure leaves nothing behind.
mkdir -p "$out" || fail "cannot create the directory $out"
work="$(mktemp -d "$out/.partial.XXXXXX")" || fail "cannot write to $out"
trap 'rm -rf "$work"' EXIT
files="$work/files"
archive="$work/minfs-$version"
mkdir "$files" "$archive"

# Only tracked files are copied, so that no local file, such as one with keys, gets into a release.
git ls-files -z -- README.md CHANGELOG.md CONTRIBUTING.md LICENSE config.yaml docs ops scripts/{start-cluster,stop-cluster,lib}.sh |
    xargs -0 cp --parents --target-directory "$archive"
for chart in "${charts[@]}"; do
    pack "$archive/ops/helm" "$chart" "$files/$chart-$version-chart.tgz"
done

MINFS_BIN_DIR="${MINFS_BIN_DIR:-$(scripts/build-optimized.sh)}"
export MINFS_BIN_DIR
check_programs

image="$(scripts/image.sh "$work")"
mv "$image" "$files/minfs-$version-image-$architecture.tar"
scripts/package.sh "$files" >/dev/null
install -D --strip -t "$archive/bin" "$MINFS_BIN_DIR"/{minfs,metaserver,dataserver}
pack "$work" "minfs-$version" "$files/minfs-$version-linux-$architecture.tar.gz"

cd "$files"
made=(*)
sums="SHA256SUMS-$architecture"
sha256sum "${made[@]}" >"$sums"
# The checksums arrive last, so they exist only beside a complete release.
rm -f "$out/$sums"
mv --target-directory "$out" "${made[@]}" "$sums"
for file in "${made[@]}" "$sums"; do
    echo "$out/$file"
done
