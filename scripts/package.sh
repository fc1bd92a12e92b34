#!/usr/bin/env bash
# Makes a Debian package of the three programs, their systemd units, man pages and completions, the helpers of mount(8) and the
# configuration.
#
#   scripts/package.sh [--quick] [DIRECTORY]     writes minfs_VERSION_ARCHITECTURE.deb there [target/package]
#
# It runs scripts/build-optimized.sh, which takes about twice as long as a release build. With --quick it packs the
# release build, after bringing it up to date, and compresses less. With MINFS_BIN_DIR it packs the programs in that directory.
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"

target="${CARGO_TARGET_DIR:-$root/target}"
programs="${MINFS_BIN_DIR:-}"
compression=()
if [[ "${1:-}" == --quick ]]; then
    shift
    programs="${programs:-$target/release}"
    compression=(-Zgzip -z3)
fi
case "$#:${1:-}" in
0: | 1:[!-]*) ;;
*) sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2 ;;
esac
[[ -z "$programs" ]] || programs="$(realpath -m "$programs")"
out="${1:-$target/package}"
mkdir -p "$out"
out="$(cd "$out" && pwd)"

cd "$root"
command -v dpkg-deb >/dev/null || { echo "package.sh: dpkg-deb is missing: it makes packages on Debian only" >&2; exit 1; }
if [[ -z "$programs" ]]; then
    programs="$(scripts/build-optimized.sh)"
elif [[ -z "${MINFS_BIN_DIR:-}" ]] && command -v cargo >/dev/null; then
    programs="$(scripts/build.sh --release)"
elif [[ -z "${MINFS_BIN_DIR:-}" ]]; then
    echo "package.sh: without cargo, it cannot check that the programs in $programs are up to date" >&2
fi
[[ -x "$programs/minfs" ]] || { echo "package.sh: $programs/minfs is missing: run 'cargo build --release --locked'" >&2; exit 1; }

umask 022
files="$(mktemp -d)"
trap 'rm -rf "$files"' EXIT
chmod 755 "$files"
install -D --strip -t "$files/usr/bin" "$programs"/{metaserver,dataserver,minfs}
install -D -m 644 -t "$files/lib/systemd/system" ops/*.service ops/*.target
# mount(8) and umount(8) look for their helpers here.
install -d "$files/sbin"
for helper in mount.minfs mount.fuse.minfs umount.fuse.minfs; do
    ln -s /usr/bin/minfs "$files/sbin/$helper"
done
install -D -m 644 -t "$files/etc/minfs" config.yaml
install -D -m 644 -t "$files/usr/share/doc/minfs" README.md CHANGELOG.md ops/alerts.yml ops/dashboard.json
install -D -m 644 LICENSE "$files/usr/share/doc/minfs/copyright"

share="$files/usr/share"
install -d "$share"/{man/man1,bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
"$programs/minfs" man-pages "$share/man/man1" >/dev/null
gzip -9 --no-name "$share"/man/man1/*.1
for program in minfs metaserver dataserver; do
    "$programs/minfs" completions bash "$program" >"$share/bash-completion/completions/$program"
    "$programs/minfs" completions zsh "$program" >"$share/zsh/vendor-completions/_$program"
    "$programs/minfs" completions fish "$program" >"$share/fish/vendor_completions.d/$program.fish"
done

install -D -t "$files/DEBIAN" ops/debian/{postinst,prerm,postrm}
# For `dpkg --verify`.
(cd "$files" && find lib usr -type f -exec md5sum {} + | sort -k 2 >DEBIAN/md5sums)
install -m 644 -t "$files/DEBIAN" ops/debian/conffiles

version="$("$programs/metaserver" --version | cut -d' ' -f2)"
architecture="$(dpkg --print-architecture)"
# The newest version of the C library whose functions a program uses.
libc="$(grep -aoh 'GLIBC_2\.[0-9]*' "$files"/usr/bin/* | sort --version-sort | tail -n 1)"
sed -e "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@SIZE@/$(du -sk "$files" | cut -f1)/" \
    -e "s/@DEPENDS@/libc6 (>= ${libc#GLIBC_}), libgcc-s1/" ops/debian/control >"$files/DEBIAN/control"
dpkg-deb --root-owner-group "${compression[@]}" --build "$files" "$out/minfs_${version}_$architecture.deb"
