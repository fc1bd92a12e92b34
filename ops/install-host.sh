#!/bin/sh
# Installs the settings, certificates and systemd units of this directory, and starts the servers. `minfs init-cluster` has written
# it for one host. Run it there as root, when the programs are in /usr/bin. It may be run again.
set -eu
cd "$(dirname "$0")"

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

[ "$(id -u)" = 0 ] || fail "run it as root"
[ -d /run/systemd/system ] || fail "systemd does not run here"
for program in minfs metaserver dataserver; do
    [ -x "/usr/bin/$program" ] || fail "/usr/bin/$program is missing: install the package first"
done
# The keys of that cluster's users would be lost with its secret.
if [ -d /etc/minfs/security ] && ! cmp -s etc/minfs/ca.pem /etc/minfs/ca.pem; then
    fail "/etc/minfs/security belongs to another cluster: move it away first"
fi
while read -r unit; do
    case "$unit" in
    dataserver@*)
        disk="$(systemd-escape --unescape --path --instance "$unit")"
        [ -d "$disk" ] || fail "$disk is missing: mount the disk there"
        ;;
    esac
done <units

getent passwd minfs >/dev/null || useradd --system --no-create-home --home-dir /var/lib/minfs --shell /usr/sbin/nologin minfs
key="$(sed -n 's/^MINFS_ENCRYPTION_KEY_FILE=//p' etc/minfs/dataserver.env)"
[ -z "$key" ] || runuser -u minfs -- test -r "$key" || fail "the account minfs cannot read the encryption key $key: put it there"
# The directories of a `minfs server` that becomes this host.
if [ -e grown ]; then
    while read -r dir; do
        [ -s "$dir/blocks/id" ] || fail "$dir has no data, or is locked: run this on the machine of minfs server, with all its disks, after it has run once since the boot"
        above="$(dirname "$dir")"
        [ -z "$key" ] || above="$(dirname "$above")"
        runuser -u minfs -- test -x "$above" || fail "the account minfs cannot reach $dir: move it, for example into /srv"
    done <grown
    systemctl disable --now minfs-server 2>/dev/null || true
    while read -r dir; do
        flock --nonblock "$dir/lock" true || fail "minfs server still runs in $dir: stop it, and run $PWD/install.sh"
    done <grown
    while read -r dir; do
        touch "$dir/grown"
        # The wrapped keys of an encrypted directory are above its data.
        [ -z "$key" ] || dir="$(dirname "$dir")"
        chown -R -L minfs: "$dir"
    done <grown
fi
install -d -m 755 /etc/minfs
for file in etc/minfs/*.*; do
    cmp -s "$file" "/$file" || install --backup -m 644 "$file" "/$file"
done
cp -R etc/minfs/security /etc/minfs/
chown -R minfs: /etc/minfs/security
chmod -R u=rwX,go= /etc/minfs/security
for file in systemd/*; do
    # The package's own units are upgraded with it.
    [ -e "/lib/systemd/system/${file#systemd/}" ] || install -m 644 "$file" /etc/systemd/system/
done
for helper in mount.minfs mount.fuse.minfs umount.fuse.minfs; do
    [ -e "/sbin/$helper" ] || ln -sf /usr/bin/minfs "/sbin/$helper"
done

systemctl daemon-reload
xargs -d '\n' systemctl enable --now <units
echo "install.sh: started $(paste -s -d ' ' units)"
