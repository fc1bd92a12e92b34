#!/usr/bin/env bash
# Makes the stored cluster of a released format, which tests/cluster/releases/released_formats.rs opens.
#
#   scripts/record-format.sh PROGRAMS FORMAT [killed | disks | encrypted | network | site]
#
# PROGRAMS is the directory with metaserver, dataserver and minfs of the release; docs/formats.md lists the commits. The result
# is tests/golden/formats/FORMAT.tar.gz: one MetaServer that was stopped. With `killed` it is FORMAT-killed.tar.gz: three, which
# were killed, and meta-0 earlier than the others. The archive has the data directories, what was written (files/, and
# snapshot/ as it was at the snapshot), and what the release said about it (listing.json, answers.tsv).
# From format 14 on, it needs root, FUSE and the AWS CLI.
#
# With `disks`, `encrypted`, `network` or `site` the result is FORMAT-disks.tar.gz, and so on: a stopped `minfs server`, which
# tests/cluster/releases/released_servers.rs opens. tests/formats/record.py says what they have. They need root and `scripts/setup.sh s3`.
set -euo pipefail
if (($# < 2)); then
    sed -n '2,/^set/s/^# \{0,1\}//p' "${BASH_SOURCE[0]}"
    exit 2
fi
PATH="$(realpath "$1"):$PATH"
format=$2 killed=${3:+-killed}
root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
archive="$root/tests/golden/formats/$format${3:+-$3}.tar.gz"
case ${3:-killed} in
killed) ;;
disks | encrypted | network | site)
    MINFS_ARCHIVE=$archive PYTHONPATH=~/.cache/minfs/s3 python3 -B "$root/tests/formats/record.py" "$1" "$3"
    echo "$archive"
    exit
    ;;
*)
    echo "record-format.sh: '$3' is not killed, disks, encrypted, network or site" >&2
    exit 2
    ;;
esac
# A mount's session stores its mount point. So the work is done in /mnt of a mount namespace, which says nothing about the machine.
if ((format >= 14)) && [[ -z ${MINFS_IN_NAMESPACE:-} ]]; then
    MINFS_IN_NAMESPACE=1 exec unshare --mount "${BASH_SOURCE[0]}" "$@"
fi
nodes=(0)
[[ -z $killed ]] || nodes=(0 1 2)
# No test listens here, so nothing answers at the addresses in the archive.
host=127.0.0.77
work=$(mktemp -d)
declare -A pids
trap 'kill -KILL "${pids[@]}" 2>/dev/null || true; fusermount3 -quz "$PWD/mnt" || true; rm -rf "$work"' EXIT
cd "$work"
if ((format >= 14)); then
    mount --bind . /mnt
    cd /mnt
fi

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
    local more=
    # No block is converted in the background, so all shards are from the client.
    ((format < 16)) || more=", erasure_delay: 1h"
    cat >config.yaml <<END
etcd: { endpoints: [] }
cluster: { default_replication: 2, heartbeat_timeout: 2s, permanent_down_threshold: 3s }
scheduler: { block_size: 300000, fsck_interval: 1s$more }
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

# overwrite FILE OFFSET BYTES
overwrite() {
    head -c "$3" <(seq -f "$2 $3 %400g" 1000) | dd of="$1" bs=1M seek="$2" oflag=seek_bytes conv=notrunc,fsync status=none
}

# What only a mount makes. The mount stays, so the state has its session.
fill_mount() {
    directory /mounted
    write /mounted/patched 700000
    mkdir mnt
    # The session stores the host name.
    unshare --uts sh -c 'hostname recorder && exec minfs mount /mounted mnt' >mount.log 2>&1 &
    pids[mount]=$!
    eventually mountpoint mnt
    local dir
    for dir in mnt files/mounted; do
        overwrite $dir/patched 1000 10
        overwrite $dir/patched 280000 50000
        overwrite $dir/sparse 1000000 20000
        truncate -s 2000000 $dir/sparse
        mkdir $dir/below
        overwrite $dir/linked 0 30000
        ln $dir/linked $dir/below/linked
    done
    mkfifo mnt/pipe.special
    mknod mnt/character.special c 1 3
    mknod mnt/block.special b 7 200
    python3 -c 'import os, stat; os.mknod("mnt/socket.special", stat.S_IFSOCK | 0o600); os.setxattr("mnt/linked", "user.colour", b"blue")'
    chown 12:34 mnt/patched
    touch -d @1700000000.123456789 mnt/linked
    sync mnt mnt/linked
}

# What format 15 adds to the state: a POSIX ACL, a whiteout, a file that had no name, a write below a quota, and SetReplication.
fill_format_15() {
    directory /mounted/booked
    minfs quota --bytes 1G /mounted/booked
    local dir
    for dir in mnt files/mounted; do
        overwrite $dir/booked/file 0 20000
    done
    printf 'had no name' >files/mounted/named
    printf 'was renamed' | tee mnt/whiteout.special >files/mounted/renamed
    python3 - <<'END'
import ctypes, os, struct

# user::rw- user:12:r-- group::--- mask::r-- other::---
entries = [(1, 6, -1), (2, 4, 12), (4, 0, -1), (16, 4, -1), (32, 0, -1)]
os.setxattr("mnt/sparse", "system.posix_acl_access", struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *it) for it in entries))
mount, rename_whiteout = os.open("mnt", os.O_RDONLY), 4
assert ctypes.CDLL(None).renameat2(mount, b"whiteout.special", mount, b"renamed", rename_whiteout) == 0
unnamed = os.open("mnt", os.O_TMPFILE | os.O_WRONLY, 0o644)
os.write(unnamed, b"had no name")
os.link(f"/proc/self/fd/{unnamed}", "named", dst_dir_fd=mount)
os.fsync(unnamed)
END
    sync mnt mnt/renamed mnt/booked
    minfs replicas --set 1 /late/replaced
}

has_coded() {
    minfs --json erasure | grep -E "\"coded_bytes\":$1[,}]"
}

# Blocks that the client erasure-codes: whole ones, one that needs padding, and a last block of one byte. One of the three
# DataServers is lost afterwards, so a block whose data shard was there can only be decoded from its parity.
fill_coded() {
    minfs erasure --yes 2+1
    directory /coded
    local size
    for size in 262145 300000 1800001; do
        write "/coded/$size" "$size"
    done
    eventually has_coded $((262145 + 300000 + 1800001))
}

# What else format 16 adds to the state: an append that keeps its file's replication factor, and the time of a deletion forever.
fill_format_16() {
    write /late/single 20000
    minfs replicas --set 1 /late/single
    minfs append "files/late/deep/ä ö" /late/single
    cat "files/late/deep/ä ö" >>files/late/single
    write /late/erased 100
    rm files/late/erased
    minfs rm --forever /late/erased
}

s3() {
    AWS_ACCESS_KEY_ID=anna AWS_SECRET_ACCESS_KEY=a-secret-of-anna AWS_DEFAULT_REGION=us-east-1 AWS_EC2_METADATA_DISABLED=true \
        aws --endpoint-url "http://$host:17190" --output text s3api "$@"
}

# object BUCKET KEY BYTES [OPTION…]: also keeps the content as versions/BUCKET/KEY/ID.
object() {
    local id
    mkdir -p "files/$1" "versions/$1/$2"
    head -c "$3" <(seq -f "$2 $3 %4000g" 1000) >"files/$1/$2"
    id=$(s3 put-object --bucket "$1" --key "$2" --body "files/$1/$2" --query VersionId "${@:4}")
    cp "files/$1/$2" "versions/$1/$2/$id"
}

# Each version in the bucket `locked` has a lock. In `site`, everybody may read `page` and `by-acl`.
fill_buckets() {
    MINFS_ACCESS_KEY=anna MINFS_SECRET_KEY=a-secret-of-anna minfs s3 --listen $host:17190 --monitoring-port 0 >s3.log 2>&1 &
    pids[s3]=$!
    eventually grep serving s3.log
    s3 create-bucket --bucket locked --object-lock-enabled-for-bucket
    object locked compliance 40000 --object-lock-mode COMPLIANCE --object-lock-retain-until-date 2120-01-01T00:00:00Z
    object locked held 100 --object-lock-legal-hold-status ON
    s3 put-object-lock-configuration --bucket locked --object-lock-configuration \
        'ObjectLockEnabled=Enabled,Rule={DefaultRetention={Mode=GOVERNANCE,Years=90}}'
    object locked governance 200
    object locked governance 30000
    s3 delete-object --bucket locked --key governance
    rm files/locked/governance

    s3 create-bucket --bucket site
    s3 put-bucket-policy --bucket site --policy '{"Version": "2012-10-17", "Statement": [
        {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::site/page*"},
        {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::site/page-denied"}]}'
    object site page 10 --content-type text/html --metadata colour=red --tagging team=a
    object site page-denied 10
    object site private 10
    object site by-acl 10 --acl public-read
    if ((format >= 16)); then
        # The time of the directory's last rename cancels this ACL, although the object is back at its path.
        directory /site/renamed
        object site renamed/by-acl 10 --acl public-read
        minfs mv /site/renamed /site/away
        minfs mv /site/away /site/renamed
    fi
    rm -r versions/site
    stop TERM s3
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
((format < 16)) || fill_coded
# Its replicas move to the two others.
stop KILL ds-2
eventually repaired /early/deep/er/blocks
[[ -z $killed ]] || stop KILL meta-0
fill /late
if ((format >= 14)); then
    fill_buckets >/dev/null
    fill_mount
    stats=(/mounted/linked /locked{,/compliance,/held} /site{,/page,/by-acl})
    if ((format >= 15)); then
        fill_format_15
        stats+=(/mounted/{sparse,booked,named,whiteout.special})
    fi
    if ((format >= 16)); then
        fill_format_16
        stats+=(/coded/1800001 /late/single /site/renamed{,/by-acl})
    fi
    # Only the MetaServer has this content.
    kill -STOP "${pids[ds-0]}" "${pids[ds-1]}"
    write /late/undelivered 5000
    stop KILL ds-0
    stop KILL ds-1
    for path in "${stats[@]}"; do
        printf 'stat %s\t%s\n' "$path" "$(minfs --json stat "$path")"
    done >answers.tsv
fi
minfs --json ls -lR / >listing.json
if ((format >= 14)); then
    stop KILL mount
    fusermount3 -uz mnt
    rmdir mnt
fi

for server in "${!pids[@]}"; do
    stop "$([[ -n $killed ]] && echo KILL || echo TERM)" "$server"
done
rm -r ds-2 ./*.log config.yaml
mkdir -p "$(dirname "$archive")"
tar --create --sort=name --owner=0 --group=0 --numeric-owner -- * | gzip -9n >"$archive"
echo "$archive"
