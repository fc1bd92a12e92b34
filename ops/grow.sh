#!/bin/sh
# Completes `minfs init-cluster --grow` when the new hosts are there. minfs-grow.service runs it until it has ended once.
set -eu

for address in $ADD; do
    minfs node add "$address"
done
members="$(minfs node list)"
for name in $REMOVE; do
    case "$members" in *"$name "*) minfs node remove "$name" ;; esac
    systemctl disable --now "metaserver-$name" || true
done
# A user who has this name already must not get more rights.
if [ -n "$KEY_USER" ] && minfs user add "$KEY_USER"; then
    minfs --timeout 10m user grant "$KEY_USER" administer /
fi
# This comes last, because it fails until the new hosts have the space.
[ -z "$REPLICAS" ] || minfs replicas --set "$REPLICAS" /

systemctl disable minfs-grow
rm -r "$MINFS_SECURITY_DIR"
echo "The cluster is complete."
