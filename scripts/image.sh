#!/usr/bin/env bash
# Makes the container image from programs that are built already. It needs buildah, but no Docker engine and no registry.
#
#   scripts/image.sh [DIRECTORY]         writes minfs-VERSION.tar there [target/image], for `docker load` or `podman load`
#   scripts/image.sh --files DIRECTORY   only collects the files of the image there; the Containerfile does this
#
# It takes the programs in MINFS_BIN_DIR, or else brings the release build up to date. It adds the C library of this machine.
set -euo pipefail
root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
target="${CARGO_TARGET_DIR:-$root/target}"
programs="${MINFS_BIN_DIR:-$target/release}"
umask 022

fail() {
    echo "image.sh: $1" >&2
    exit 1
}

# collect DIRECTORY. What belongs to root goes to system/, what belongs to the image's user to volume/.
collect() {
    local system="$1/system" file libraries libc
    install -D --strip -t "$system/usr/bin" "$programs"/{minfs,metaserver,dataserver}
    install -d "$system/sbin"
    # For the commands and health checks of Compose files that were written for MinIO.
    ln -sf minfs "$system/usr/bin/minio"
    ln -sf minfs "$system/usr/bin/mc"
    ln -sf /usr/bin/minfs "$system/sbin/umount.fuse.minfs"
    mapfile -t libraries < <(ldd "$system"/usr/bin/* | sed -n 's|^\t[^/]*\(/.*\) (0x.*|\1|p' | sort -u)
    libc="$(printf '%s\n' "${libraries[@]}" | sed -n 's|/libc\.so\.6$||p')"
    for file in "${libraries[@]}"; do
        # The image has no ld.so.cache, so the loader would not find a library of a compiler in /opt or /usr/local.
        case "$file" in
        */ld-linux*) install -D "$file" "$system$file" ;;
        *) install -D -t "$system$libc" "$file" ;;
        esac
    done
    # Before 2.34, glibc loads these to look up a host. The licences go with the libraries.
    for file in "$libc"/lib{nss_files,nss_dns,resolv}.so.2 /usr/share/doc/{libc6,libgcc-s1,ca-certificates}/copyright; do
        [[ ! -e "$file" ]] || install -D -m 644 "$file" "$system$file"
    done
    install -D -m 644 "$root/LICENSE" "$system/usr/share/doc/minfs/copyright"

    install -d "$system/etc/ssl/certs" "$1/volume/data"
    install -d -m 1777 "$system/tmp"
    # The public CAs only: the bundle in /etc also has those that were added to this machine.
    if [[ -d /usr/share/ca-certificates/mozilla ]]; then
        awk 1 /usr/share/ca-certificates/mozilla/*.crt
    else
        cat /etc/ssl/certs/ca-certificates.crt || fail "CA certificates are missing: install the package ca-certificates"
    fi >"$system/etc/ssl/certs/ca-certificates.crt"
    printf '%s\n' root:x:0:0::/:/sbin/nologin minfs:x:10001:10001::/tmp:/sbin/nologin >"$system/etc/passwd"
    printf '%s\n' root:x:0: minfs:x:10001: >"$system/etc/group"
    printf '%s\n' 'passwd: files' 'group: files' 'hosts: files dns' >"$system/etc/nsswitch.conf"
}

case "$#:${1:-}" in
0: | 1:[!-]* | 2:--files) ;;
*) sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2 ;;
esac
if [[ -z "${MINFS_BIN_DIR:-}" ]]; then
    if command -v cargo >/dev/null; then
        programs="$("$root/scripts/build.sh" --release)"
    else
        echo "image.sh: without cargo, it cannot check that the programs in $programs are up to date" >&2
    fi
fi
[[ -x "$programs/minfs" ]] || fail "$programs/minfs is missing: run 'cargo build --release --locked', or set MINFS_BIN_DIR"
if [[ "${1:-}" == --files ]]; then
    collect "$2"
    exit
fi
command -v buildah >/dev/null || fail "buildah is missing: run 'scripts/setup.sh buildah'"
version="$("$programs/metaserver" --version | cut -d' ' -f2)"
out="${1:-$target/image}"
mkdir -p "$out"

work="$(mktemp -d)"
# A store of its own leaves the user's images alone, and vfs works on every file system.
buildah=(buildah --root "$work/store" --runroot "$work/run" --storage-driver vfs)
# Without root, only buildah can delete the files of the image's user.
trap '"${buildah[@]}" rmi --all --force >/dev/null || true; rm -rf "$work"' EXIT
collect "$work/files/image"
sed -n '/^FROM scratch/,$p' "$root/Containerfile" >"$work/files/Containerfile"
# The OCI format has no health check.
"${buildah[@]}" build --quiet --format docker --identity-label=false --label "org.opencontainers.image.version=$version" \
    --build-context build="$work/files" --tag minfs "$work/files" >/dev/null
"${buildah[@]}" push --quiet minfs "docker-archive:$work/image.tar"

# buildah writes one name at most, and puts a registry before it.
mkdir "$work/archive"
tar -xf "$work/image.tar" -C "$work/archive"
rm -f "$work/archive/repositories"
sed -i "s/\"RepoTags\":[^]]*]/\"RepoTags\":[\"minfs:$version\",\"minfs:latest\"]/" "$work/archive/manifest.json"
# Not compressed: Podman 4.3 cannot load that.
(cd "$work/archive" && tar --owner 0 --group 0 -c -- *) >"$out/minfs-$version.tar"
echo "$out/minfs-$version.tar"
