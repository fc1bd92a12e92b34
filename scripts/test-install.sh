#!/usr/bin/env bash
# Installs MinFS in each way of docs/guides/install.md, outside the checkout, and puts and reads a file.
#
#   scripts/test-install.sh [WAY...]
#
#   cargo     cargo install --git; a release build
#   image     the container image, and the compose files
#   helm      the Helm chart, under a real kubelet
#   csi       the chart of the CSI driver, under a real kubelet; csi-sanity
#   package   the Debian package in a clean root, with its units; also a cluster from minfs init-cluster
#   release   the files of scripts/release.sh, the quick start from its archive in a bare root, and the workflows
#
# Without a name it tries all. They need root, and use an unprivileged account where a user would. All but cargo take the
# programs in MINFS_BIN_DIR, or else those of `cargo build --release`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

(($# > 0)) || set -- cargo image helm csi package release
for way in "$@"; do
    [[ "$way" =~ ^(cargo|image|helm|csi|package|release)$ ]] || { sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"; exit 2; }
done
if [[ -z "${MINFS_BIN_DIR:-}" && "$*" != cargo ]]; then
    MINFS_BIN_DIR="$(scripts/build.sh --release)"
fi
MINFS_BIN_DIR="$(realpath -m "${MINFS_BIN_DIR:-.}")"
export MINFS_BIN_DIR PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
PATH="$PATH:$HOME/.cache/minfs/compose/bin"

for way in "$@"; do
    printf '\n=== %s\n' "$way"
    begun=$SECONDS
    python3 "tests/install/$way.py"
    printf '=== %s passed in %s s\n' "$way" "$((SECONDS - begun))"
done
