"""What must hold after each chapter. The writers are still meanwhile."""

import contextlib
import mmap
import os
import re
import shutil
from pathlib import Path

from clients import ANYTHING, SECRET, digest
from common import NOBODY, run, succeeds, until
from sites import code_of


def tree(top):
    """The digests below a directory that has the content of /work."""
    return {f"/work/{path.relative_to(top)}": digest(path.read_bytes()) for path in Path(top).rglob("*") if path.is_file()}


def downloaded(site, program=None):
    copy = site.work / "copy"
    shutil.rmtree(copy, ignore_errors=True)
    run(program or site.program, *site.options, "sync", "minfs:/work/", copy)
    return tree(copy)


def listing(site):
    pages = site.s3().get_paginator("list_objects_v2").paginate(Bucket="work")
    return {it["Key"]: (it["Size"], it["ETag"].strip('"')) for page in pages for it in page.get("Contents", []) if it["Key"][-1] != "/"}


def every_byte_is_there(site, lost_host=None):
    ledger, s3 = site.ledger, site.s3()
    ledger.compare("the command", downloaded(site))
    ledger.compare("the command of the last release", downloaded(site, site.former / "minfs"))
    for mount in site.mounts:
        ledger.compare(mount.name, tree(mount.point / "work"))
    ledger.compare("S3", {f"/work/{key}": digest(s3.get_object(Bucket="work", Key=key)["Body"].read()) for key in listing(site)})
    certain = sorted(path for path, allowed in ledger.files.items() if not allowed & {None, ANYTHING})
    # The Java SDK tries only the first address of a block, so it must wait until the missing heartbeats are noticed.
    until("the cluster has noticed the lost host", lambda: lost_host is None or not any(
        it["alive"] and it["address"].startswith(f"{lost_host}:") for it in site.json("cluster")["data_servers"]))
    for path in site.dice.sample(certain, min(len(certain), 40)):
        assert digest(site.old_contract.get(path)) in ledger.files[path], f"the old contract: {path} differs"
    for (key, version), wanted in ledger.versions.items():
        assert code_of(s3.delete_object, Bucket="vault", Key=key, VersionId=version) == "AccessDenied", (key, version)
        assert digest(s3.get_object(Bucket="vault", Key=key, VersionId=version)["Body"].read()) == wanted, (key, version)
    assert not succeeds(site.program, *site.options, "rm", "-r", "--forever", "/vault")
    assert site.minfs("cat", "--at", "first-day", "/private/plan") == "the first plan"


def has_plaintext(path):
    with open(path, "rb") as file:
        if not os.fstat(file.fileno()).st_size:
            return False
        content, end = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ), 0
        # The disks are sparse. The last seek fails.
        with contextlib.suppress(OSError):
            while True:
                begin = os.lseek(file.fileno(), end, os.SEEK_DATA)
                end = os.lseek(file.fileno(), begin, os.SEEK_HOLE)
                if content.find(SECRET, begin, end) >= 0:
                    return True
    return False


def nothing_private_is_public(site):
    """Each refusal stands beside a request of the same caller that works."""
    anybody, anna = site.s3(key=(None, None)), site.s3(key=site.annas_key)
    assert anybody.get_object(Bucket="site", Key="public/index.html")["Body"].read() == b"welcome"
    assert anna.get_object(Bucket="shared", Key="menu")["Body"].read() == b"soup"
    for client in [anybody, anna]:
        for bucket, key in [("site", "draft.html"), ("private", "plan"), ("vault", "report-0"), ("work", "s3/none")]:
            assert code_of(client.get_object, Bucket=bucket, Key=key) == "AccessDenied", (bucket, key)
            assert code_of(client.list_objects_v2, Bucket=bucket) == "AccessDenied", bucket
    assert code_of(anna.put_object, Bucket="shared", Key="menu", Body=b"") == "AccessDenied"
    assert code_of(site.s3(key=site.deleted_key).get_object, Bucket="shared", Key="menu") == "InvalidAccessKeyId"

    guest = [site.shared / "minfs", *site.guest_options]
    token = {"env": {"MINFS_TOKEN_FILE": str(site.shared / "anna.token")}} | NOBODY
    assert run(*guest, "cat", "/shared/menu", **token) == "soup"
    assert not succeeds(*guest, "cat", "/private/plan", **token)
    assert not succeeds(*guest, "cat", "--at", "first-day", "/private/plan", **token)
    assert not succeeds(*guest, "cat", "/shared/menu", env={}, **NOBODY)

    os.sync()
    disks = [path for host in site.hosts for path in host.images.values()]
    readable = [path for path in [*disks, *site.backups.rglob("*")] if path.is_file() and has_plaintext(path)]
    assert not disks or bool(readable) != site.is_encrypted, f"plaintext: {readable}"


def the_events_add_up(site):
    def differences():
        told = dict(site.listed)
        for record in sorted(site.receiver.records, key=lambda it: it["s3"]["object"]["sequencer"]):
            it = record["s3"]["object"]
            told[record["key"]] = (it["size"], it["eTag"]) if "size" in it else None
        # A write that failed may have left its file open, which holds its event back.
        unsure = {path.removeprefix("/work/") for path, allowed in site.ledger.files.items() if len(allowed) > 1}
        keys = [key for key in told.keys() | present.keys() if not key.endswith(("/", ".tmp")) and key not in unsure]
        return {key: (told.get(key), present.get(key)) for key in keys if told.get(key) != present.get(key)}

    if site.listed is not None:
        present = listing(site)
        with contextlib.suppress(AssertionError):
            until("the events have come", lambda: not differences(), seconds=60)
        assert not differences(), f"{len(differences())} keys differ (events, listing): {list(differences().items())[:5]}"


def the_line_is_true(site):
    """Takes away as much as the line on the fault tolerance allows, and reads all files."""
    if not site.is_upgraded:
        return
    line = site.tolerance()
    print(f"    {re.search('(?m)^(Survives|AT RISK).*', site.minfs('cluster', code=None))[0]}")
    if len(site.hosts) > 1:
        of_hosts = [(host, unit) for host in site.dice.sample(site.hosts, line["hosts"]) for unit in host.servers()]
        all_disks = [(host, unit) for host in site.hosts for unit in host.servers() if unit.startswith("data")]
        for lost in [of_hosts, site.dice.sample(all_disks, line["disks"])]:
            for host, unit in lost:
                host(f"systemctl stop '{unit}'")
            site.ledger.compare(f"without {[(host.name, unit) for host, unit in lost]}", downloaded(site))
            for host, unit in lost:
                host(f"systemctl start '{unit}'")
            until("the servers are back", lambda: site.tolerance().items() >= {name: line[name] for name in ["hosts", "disks"]}.items())
    elif line["disks"]:
        [host] = site.hosts
        lost = [host.mnt / name for name in site.dice.sample(sorted(host.images), line["disks"])]
        with site.stopped():
            for place in lost:
                run("mount", "-t", "tmpfs", "none", place)
        site.ledger.compare(f"without {lost}", downloaded(site))
        with site.stopped():
            for place in lost:
                run("umount", place)


ALL = [every_byte_is_there, nothing_private_is_public, the_events_add_up, the_line_is_true]
