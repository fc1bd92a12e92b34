"""Uploads one file with the default settings of usual clients, and counts the bytes that are written, stored and backed up.

Usage: MINFS_BIN_DIR=target/release unshare --net python3 tests/integrations/bench_uploads.py
It needs aws, rclone, s5cmd and restic on the PATH. conda-forge has them.
"""

import os
import shutil
import subprocess
import time
from pathlib import Path

import peers

# isort: split
from sites import Server, servers

# rclone sends parts only from 200 MiB on.
SIZE = 256 << 20
CLIENTS = {
    "AWS CLI": "aws --endpoint-url $URL s3 cp file s3://films/",
    "rclone": "rclone --s3-provider Other --s3-env-auth --s3-endpoint $URL copy file :s3:films",
    "mc": "mc cp file new/films/",
    "s5cmd": "s5cmd --endpoint-url $URL cp file s3://films/",
    "restic": "restic -r s3:$URL/films init && restic -r s3:$URL/films backup file",
}
# Background work on a new file begins with the next heartbeats. The count includes so many seconds of it.
WATCHED = 12


def written(pid):
    children = [int(child) for listed in Path(f"/proc/{pid}/task").glob("*/children") for child in listed.read_text().split()]
    return int(Path(f"/proc/{pid}/io").read_text().split("write_bytes:")[1].split()[0]) + sum(map(written, children))


def taken(*directories):
    return int(subprocess.check_output(["du", "-scB1", *directories]).split()[-2])


def measure(name, is_coded):
    more = [servers.local_tree({}) for _ in range(5 * is_coded)]
    site, place = Server(*more, MINFS_BUCKETS="films"), servers.local_tree({})
    if is_coded:
        site.minfs("erasure", "4+2", "--yes")
    peers.alias("new", site.endpoint)
    own = {"AWS_ACCESS_KEY_ID": site.key[0], "AWS_SECRET_ACCESS_KEY": site.key[1], "AWS_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true"}
    own |= {"URL": site.endpoint, "RESTIC_PASSWORD": "made-up", "RESTIC_CACHE_DIR": str(FILES / "cache"), "RCLONE_CONFIG": os.devnull}
    own["PATH"] = peers.MC["PATH"] + os.pathsep + os.environ["PATH"]
    before = written(site.process.pid), taken(site.data, *more), 0
    environment = {key: value for key, value in peers.MC.items() if not key.startswith("AWS_")} | own
    subprocess.run(CLIENTS[name], shell=True, cwd=FILES, env=environment, stdout=subprocess.DEVNULL, check=True)
    time.sleep(WATCHED)
    site.minfs("backup", "create", "--with-content", place)
    after = written(site.process.pid), taken(site.data, *more), taken(place)
    print(f"| {name} | {'4+2' if is_coded else 'one disk'} |", *(f"{(now - then) / SIZE:.2f} |" for now, then in zip(after, before, strict=True)), flush=True)
    site.stop()
    for directory in (site.data, place, *more):
        shutil.rmtree(directory)


subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
FILES = servers.local_tree({"file": os.urandom(SIZE)})
print("| client | storage | written | stored | backed up |\n|---|---|---:|---:|---:|")
for coded in (False, True):
    for client in CLIENTS:
        measure(client, coded)
