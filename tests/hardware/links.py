"""Every kind of transfer uses a slow link well, and sends each byte about once. Prints the table of docs/performance/README.md."""

import filecmp
import functools
import os
import time
from pathlib import Path

from hosts import FAR, KEYS, NEAR, carried, data_server, link, main, meta_server, random_file, run, server, start, until, works

# MiB for each rate in Mbit/s: 20 to 40 s.
SIZES = {2: 9, 10: 32, 100: 256}

# What TCP leaves of a packet.
PAYLOAD = 1448 / 1500


def transfers(mbit):
    there, size = link(mbit), SIZES[mbit] << 20
    meta_server(NEAR, replication=1)
    data_server(1, NEAR)
    random_file("file", size)
    failed = []

    def measure(what, work, size=size, least=0.8, most=1.1):
        before, began = carried(), time.monotonic()
        waited = work() or 0
        share = size * 8 / (mbit * 1e6 * PAYLOAD) / (time.monotonic() - began - waited)
        sent = max(now - then for now, then in zip(carried(), before, strict=True)) * PAYLOAD / size
        print(f"{mbit:3} Mbit/s  {what:16} {share:.2f} of the link, each byte {sent:.2f} times")
        failed.extend([what] * (share < least or sent > most))

    def command(line):
        return lambda: run(line) and None

    def is_same(name):
        assert filecmp.cmp("file", name, shallow=False), name
        os.remove(name)

    measure("put", command(f"{there} minfs put file /file"))
    measure("get", command(f"{there} minfs get /file got"))
    is_same("got")
    os.mkdir("mnt")
    mount = start("mount", f"{there} minfs mount mnt")
    until("the mount is there", lambda: os.path.ismount("mnt"))
    measure("mount: write", command("dd if=file of=mnt/written bs=1M conv=fsync"))
    measure("mount: read", command("dd if=mnt/file of=got bs=128k"))
    is_same("got")
    run("umount mnt")
    mount.wait(60)
    run("minfs get /written got")
    is_same("got")
    run("minfs rm --forever /written")

    server("s3", "--bucket backups", before=there, s3=f"{FAR}:9000")
    keys = "AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={}".format(*KEYS.values())
    measure("backup", command(f"env {keys} AWS_ENDPOINT_URL=http://{FAR}:9000 minfs backup create --with-content s3://backups/a"))

    # Small files travel in calls that they share, and the smallest through the MetaServer. On a fast link, round trips limit them.
    least = 0.5 if mbit < 100 else 0.2
    for name, length in [("16k", 16_000), ("100k", 100_000)]:
        os.mkdir(name)
        count = min(size // 3 // length, 1000)
        for number in range(count):
            random_file(f"{name}/{number}", length)
        measure(f"cp -r in: {name}", command(f"{there} minfs cp -r {name} minfs:/{name}"), count * length, least)
        measure(f"cp -r out: {name}", command(f"{there} minfs cp -r minfs:/{name} got{name}"), count * length, least)
        run(f"diff -r {name} got{name}")

    data_server(2, FAR, before=there)

    def repair():
        """Orders go out with a heartbeat. Returns the time until then."""
        before, began = carried()[1], time.monotonic()
        run("minfs replicas --set 2 /file")
        until("the repair begins", lambda: carried()[1] > before + 20_000)
        waited = time.monotonic() - began
        until("the repair ends", lambda: sum(f.stat().st_size for f in Path("d2/blocks").rglob("*") if f.is_file()) >= size, 300)
        return waited

    measure("repair", repair)
    until("the cluster is healthy", lambda: works("minfs fsck"))
    assert not failed, failed


def coded_put(mbit):
    """The shards of a block share the link. None of them counts as a straggler, so no block falls back to replicas."""
    there, size = link(mbit), SIZES[mbit] << 19
    meta_server(NEAR, replication=2, scheduler="erasure_delay: 1h")
    for number in (1, 2, 3):
        data_server(number, NEAR)
    # A new cluster takes its format a moment after its first election, and only then knows who stores shards.
    until("the scheme is set", lambda: "is 2+1" in run("minfs erasure 2+1 --yes", None))
    random_file("file", size)
    before, began = carried()[0], time.monotonic()
    run(f"{there} minfs put file /file")
    sent = (carried()[0] - before) * PAYLOAD
    share = sent * 8 / (mbit * 1e6 * PAYLOAD) / (time.monotonic() - began)
    print(f"{mbit:3} Mbit/s  {'put with 2+1':16} {share:.2f} of the link, each byte {sent / size:.2f} times")
    run("minfs get /file got")
    assert filecmp.cmp("file", "got", shallow=False)
    assert share >= 0.8 and 1.5 <= sent / size < 1.65


if __name__ == "__main__":
    kinds = {"": transfers, "coded-": coded_put}
    main({f"{kind}{mbit}": functools.partial(test, mbit) for kind, test in kinds.items() for mbit in SIZES}, at_once=3)
