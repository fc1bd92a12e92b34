#!/usr/bin/env bash
# Makes a Debian package of the three programs, their systemd units, the helpers of mount(8) and the configuration.
#
#   scripts/package.sh [DIRECTORY]     writes minfs_VERSION_ARCHITECTURE.deb there [target/package]
#
# It runs scripts/build-optimized.sh, which takes about forty minutes on two cores. With MINFS_BIN_DIR it packs the programs
# in that directory instead.
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"

case "${1:-}" in
-*) sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}" | sed '$d'; exit 2 ;;
esac
target="${CARGO_TARGET_DIR:-$root/target}"
out="${1:-$target/package}"
mkdir -p "$out"
out="$(cd "$out" && pwd)"

cd "$root"
command -v dpkg-deb >/dev/null || { echo "package.sh: dpkg-deb is missing: it makes packages on Debian only" >&2; exit 1; }
programs="${MINFS_BIN_DIR:-$(scripts/build-optimized.sh)}"

files="$(mktemp -d)"
trap 'rm -rf "$files"' EXIT
chmod 755 "$files"
install -D --strip -t "$files/usr/bin" "$programs"/{metaserver,dataserver,minfs}
install -D -m 644 -t "$files/lib/systemd/system" ops/metaserver.service ops/dataserver.service ops/minfs-mount@.service
# mount(8) looks for its helpers here.
install -d "$files/sbin"
ln -s /usr/bin/minfs "$files/sbin/mount.minfs"
ln -s /usr/bin/minfs "$files/sbin/mount.fuse.minfs"
install -D -m 644 -t "$files/etc/minfs" config.yaml
install -D -m 644 -t "$files/usr/share/doc/minfs" README.md CHANGELOG.md ops/alerts.yml ops/dashboard.json
install -D -m 644 LICENSE "$files/usr/share/doc/minfs/copyright"
install -D -t "$files/DEBIAN" ops/debian/postinst ops/debian/prerm
install -m 644 -t "$files/DEBIAN" ops/debian/conffiles

version="$("$programs/metaserver" --version | cut -d' ' -f2)"
architecture="$(dpkg --print-architecture)"
# The newest version of the C library whose functions a program uses.
libc="$(grep -aoh 'GLIBC_2\.[0-9]*' "$files"/usr/bin/* | sort --version-sort | tail -n 1)"
sed -e "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@SIZE@/$(du -sk "$files" | cut -f1)/" \
    -e "s/@DEPENDS@/libc6 (>= ${libc#GLIBC_}), libgcc-s1/" ops/debian/control >"$files/DEBIAN/control"
dpkg-deb --root-owner-group --build "$files" "$out/minfs_${version}_$architecture.deb"
