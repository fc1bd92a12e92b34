#!/usr/bin/env bash
# Makes the stored cluster of a released format, which tests/cluster/released_formats.rs opens.
#
#   scripts/record-format.sh PROGRAMS FORMAT [killed]
#
# PROGRAMS is the directory with metaserver, dataserver and minfs of the release; docs/formats.md lists the commits. The result
# is tests/golden/formats/FORMAT.tar.gz: one MetaServer that was stopped. With `killed` it is FORMAT-killed.tar.gz: three, which
# were killed, and meta-0 earlier than the others. The archive has the data directories, what was written (files/, and
# snapshot/ as it was at the snapshot), and what the release said about it (listing.json).
set -euo pipefail
if (($# < 2)); then
    sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"
    exit 2
fi
PATH="$(realpath "$1"):$PATH"
format=$2 killed=${3:+-killed}
archive="$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")/tests/golden/formats/$format$killed.tar.gz"
nodes=(0)
[[ -z $killed ]] || nodes=(0 1 2)
# No test listens here, so nothing answers at the addresses in the archive.
host=127.0.0.77
work=$(mktemp -d)
declare -A pids
trap 'kill -KILL "${pids[@]}" 2>/dev/null || true; rm -rf "$work"' EXIT
cd "$work"

stop() {
    kill "-$1" "${pids[$2]}"
    wait "${pids[$2]}" 2>/dev/null || true
    unset "pids[$2]"
}

eventually() {
    for _ in $(seq 300); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.2
    done
    "$@"
}

# write PATH BYTES: content that compresses well, and differs by path and position.
write() {
    head -c "$2" <(seq -f "$1 $2 %4000g" 1000) >"files$1"
    eventually minfs put "files$1" "$1"
}

directory() {
    mkdir -p "files$1"
    minfs mkdir -p "$1"
}

remove() {
    rm -r "files$1"
    minfs rm -r "$1"
}

start() {
    cat >config.yaml <<END
etcd: { endpoints: [] }
cluster: { default_replication: 2, heartbeat_timeout: 2s, permanent_down_threshold: 3s }
scheduler: { block_size: 300000, fsck_interval: 1s }
logging: { file: "" }
raft:
  snapshot_threshold: 20
  snapshot_interval: 1h
  peers:
END
    local n servers=()
    for n in "${nodes[@]}"; do
        echo "    - { id: meta-$n, raft_addr: '$host:2019$n', grpc_addr: '$host:1919$n' }" >>config.yaml
        servers+=("$host:1919$n")
    done
    MINFS_SERVER=$(IFS=, && echo "${servers[*]}")
    export MINFS_SERVER
    for n in "${nodes[@]}"; do
        metaserver --config config.yaml --node-id "meta-$n" --data-dir "meta-$n" --bootstrap 2>"meta-$n.log" &
        pids[meta-$n]=$!
    done
    for n in 0 1 2; do
        dataserver --port "1819$n" --advertise "$host:1819$n" --listen $host --data-dir "ds-$n" --metaserver "$MINFS_SERVER" \
            --heartbeat-interval 500ms 2>"ds-$n.log" &
        pids[ds-$n]=$!
    done
    for n in 0 1 2; do
        eventually grep -q . "ds-$n/cluster"
    done
    ((format == 3)) || eventually grep -qx "minfs-state $format" meta-0/lmdb/STATE
}

# Every kind of file and change, below the directory $1.
fill() {
    directory "$1/deep/er"
    directory "$1/gone/below"
    write "$1/empty" 0
    write "$1/one byte" 1
    write "$1/deep/ä ö" 20000
    write "$1/deep/er/blocks" 700000
    write "$1/replaced" 400000
    write "$1/replaced" 300000
    write "$1/gone/below/file" 30000
    remove "$1/gone"
}

# Whether the lost DataServer is in no file's record any more.
repaired() {
    local found
    found=$(minfs --json replicas "$1") && [[ $found != *$host:18192* ]]
}

start
# The first files are in the only Raft snapshot, the later ones only in the log.
fill /early
eventually compgen -G 'meta-0/raft/snapshots/*.meta'
if ((format > 3)); then
    minfs snapshot create before
    cp -r files snapshot
    remove /early/replaced
    minfs append "files/early/one byte" "/early/deep/ä ö"
    cat "files/early/one byte" >>"files/early/deep/ä ö"
    minfs mv /early/empty /early/renamed
    mv files/early/empty files/early/renamed
    minfs ln -s deep/er/blocks /early/link
    ln -s deep/er/blocks files/early/link
    minfs chmod 600 /early/renamed
    minfs quota --bytes 1G /early
fi
# Its replicas move to the two others.
stop KILL ds-2
eventually repaired /early/deep/er/blocks
[[ -z $killed ]] || stop KILL meta-0
fill /late
minfs --json ls -lR / >listing.json

for server in "${!pids[@]}"; do
    stop "$([[ -n $killed ]] && echo KILL || echo TERM)" "$server"
done
rm -r ds-2 ./*.log config.yaml
mkdir -p "$(dirname "$archive")"
tar --create --sort=name --owner=0 --group=0 --numeric-owner -- * | gzip -9n >"$archive"
echo "$archive"
