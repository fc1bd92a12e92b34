"""Makes an archive of a stopped `minfs server` in MINFS_ARCHIVE. scripts/record-format.sh runs it, and check.py opens the archive.

Besides the data, an archive has what was written (files/), and what the release said about it (answers.json). For an SSE-C object,
files/ has the SHA-256 of its ciphertext in place of the content, and plaintext/ has the content.
"""

import hashlib
import itertools
import json
import os
import random
import re
import shutil
from datetime import UTC, datetime
from pathlib import Path

import requests
from common import (
    ANNA, AUDITOR, BERT, CARL, CONSOLE, CUSTOMER_KEY, DISK_KEY, DISKS, ERIK, FIRST_TOKEN, FRIDA, STATE_HOME, TWO_DISKS, answer,
    client, cursor, empty_state_home, is_sealed, key_file, laptop, network, refusal, serve_s3, sign_in, sign_on, sign_on_with_console,
    unpack_with_witness, versions, webhooks,
)
from disks import is_coded, plug, stored
from hosts import KEYS, disk, main, run, server, start, stop, until, works
from receiver import Receiver

# The history must not expire for lack of space: the events of removals are read from it.
SETTINGS = "scheduler: {erasure_delay: 0s, block_size: 300000}\nhistory: {min_free: 0}\n"


def content(path, size):
    """It compresses well, has all byte values, and differs by path and position."""
    pattern = bytes(random.Random(path).sample(range(256), 256)) * 16
    return b"".join(b"%d" % number + pattern for number in range(size // len(pattern) + 1))[:size]


def keep(top, path, data):
    local = Path(f"{top}{path}")
    local.parent.mkdir(parents=True, exist_ok=True)
    local.write_bytes(data)
    return data


def put(path, size):
    _, bucket, key = path.split("/", 2)
    client().put_object(Bucket=bucket, Key=key, Body=keep("files", path, content(path, size)))


def enter():
    """The labels and the image store paths. Those below /mnt say nothing about the machine."""
    disk("/mnt", "mode=755")
    os.chdir("/mnt")


def pack(commands, more, *paths):
    Path("answers.json").write_text(json.dumps({"commands": commands} | more, indent=1))
    run("tar --create --sparse --sort=name --owner=0 --group=0 --numeric-owner --exclude=minfs.log -f archive".split()
        + ["answers.json", "files", *paths])
    run("gzip -9n archive")
    Path(os.environ["MINFS_ARCHIVE"]).write_bytes(Path("archive.gz").read_bytes())


def fill_coded():
    """Whole blocks, a block that needs padding, and a last block of one byte. No whole replica of them stays."""
    sizes = {"/coded/even": 300_000, "/coded/odd": 262_145, "/coded/deep/blocks": 600_001}
    for path, size in sizes.items():
        put(path, size)
    run("minfs erasure --yes 2+1")
    until("all is coded", lambda: is_coded(sum(sizes.values())))
    # Shards of this size are in packs.
    until("the block files of the replicas are gone", lambda: not stored(DISKS))
    for path, size in {"/coded/empty": 0, "/coded/small ä": 5000, "/coded/replicated": 50_000}.items():
        put(path, size)


def fill_vault():
    """An object of two segments, and one of two parts."""
    s3 = client()
    allowed = {"Rules": [{"BlockedEncryptionTypes": {"EncryptionType": ["NONE"]}}]}
    s3.put_bucket_encryption(Bucket="vault", ServerSideEncryptionConfiguration=allowed)
    s3.put_object(Bucket="vault", Key="put", Body=keep("plaintext", "/put", content("put", 66_000)), **CUSTOMER_KEY)
    data, upload = keep("plaintext", "/parts", content("parts", 300)), {"Bucket": "vault", "Key": "parts", **CUSTOMER_KEY}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(PartNumber=number, Body=body, **upload)["ETag"]}
        for number, body in [(1, data[:100]), (3, data[100:])]
    ]
    s3.complete_multipart_upload(MultipartUpload={"Parts": parts}, **upload)
    for key in ("put", "parts"):
        run(f"minfs get /vault/{key} {key}")
        keep("files", f"/vault/{key}", hashlib.sha256(Path(key).read_bytes()).digest())


def fill_events(receiver):
    """Two events are delivered. A creation and a removal wait behind the cursor."""
    s3, names = client(), [{"Name": "prefix", "Value": "in-"}, {"Name": "suffix", "Value": ".jpg"}]
    rule = {"Id": "pictures", "QueueArn": "arn:minio:sqs::hook:webhook", "Filter": {"Key": {"FilterRules": names}}}
    rule["Events"] = ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"]
    put("/events/in-before-the-rule.jpg", 1)
    s3.put_bucket_notification_configuration(Bucket="events", NotificationConfiguration={"QueueConfigurations": [rule]})
    put("/events/in-removed.jpg", 2)
    put("/events/in-sent.jpg", 3)
    until("the events have come", lambda: len(receiver.events("events")) == 2)
    until("the cursor is stored", lambda: cursor() >= int(answer("stat /events/in-sent.jpg")["version"]))
    receiver.failures = 1.0
    put("/events/in-waiting.jpg", 4)
    put("/events/in-other-suffix.txt", 5)
    put("/events/other-prefix.jpg", 6)
    s3.delete_object(Bucket="events", Key="in-removed.jpg")
    os.remove("files/events/in-removed.jpg")
    return s3.get_bucket_notification_configuration(Bucket="events")["QueueConfigurations"]


def disks():
    """Three disks, with erasure-coded files, SSE-C objects, a person of single sign-on, and events that wait."""
    enter()
    for name in DISKS:
        disk(name, "size=400m,mode=700")
    stop(serve_s3(DISKS))
    with open("d1/config.yaml", "a") as config:
        config.write(SETTINGS)
    receiver, (provider, option) = Receiver(), sign_on()
    process = serve_s3(DISKS, f"--bucket coded,vault,shared,events {option} {webhooks(receiver)}")
    until("it survives a disk", lambda: works("minfs cluster") and (answer("cluster")["fault_tolerance"] or {}).get("disks"))
    fill_coded()
    fill_vault()
    key = sign_in(provider, ANNA)
    client(key=key).put_object(Bucket="shared", Key="by-anna", Body=keep("files", "/shared/by-anna", b"by anna"))
    more = {"rules": fill_events(receiver), "coded_bytes": answer("erasure")["progress"]["coded_bytes"]}
    until("all replicas are stored", lambda: works("minfs fsck --deep"))
    stop(process)
    # Without webhooks, nothing changes any more.
    process = serve_s3(DISKS)
    commands = ["ls -lR /", "user list", "stat /vault/put", "stat /vault/parts", "stat /events", "stat /.minfs-events/hook"]
    answers = {command: answer(command) for command in commands}
    stop(process)
    pack(answers, more, "plaintext", *DISKS)


def encrypted():
    """An ext4 image with an encrypted data directory, and the rule of encryption."""
    enter()
    run("mkfs.ext4 -q -m 0 -b 4096 -N 512 -O encrypt,^has_journal,^resize_inode d.img 120m")
    plug("d")
    process = serve_s3(["d/minfs"], f"{key_file(DISK_KEY)} --bucket secret")
    run("minfs encryption require")
    for path, size in {"/secret/empty": 0, "/secret/small ä": 500, "/secret/deep/packed": 17_000}.items():
        put(path, size)
    until("all replicas are stored", lambda: works("minfs fsck --deep"))
    answers = {command: answer(command) for command in ["ls -lR /", "user list", "encryption"]}
    stop(process)
    os.remove("d/minfs/encrypted/minfs.log")
    until("the disk is unmounted", lambda: works("umount d"))
    # Free blocks may have ciphertext, which does not compress. The copy leaves them out.
    os.rename("d.img", "used.img")
    run("e2image -ra used.img d.img")
    pack(answers, {}, "d.img")


def lasting_key(provider, claims, user):
    """Signs in to the console, and creates an access key there."""
    provider.person, browser = claims, requests.Session()
    token = re.search(r'name="token" content="(.*?)"', browser.get(f"{CONSOLE}sign-on?provider=corp").text)[1]
    page = browser.post(f"{CONSOLE}keys?user={user}&change=add-key", {"token": token}).text
    return [re.search(f'id="{name}">(.*?)<', page)[1] for name in ("access-key", "secret")]


def fill_memberships(provider):
    """Anna has left the auditors, and Carl has left the operators, who share the user `ops`. Returns the keys that people made."""
    provider.seconds = itertools.count(FIRST_TOKEN)
    run("minfs user add ops")
    run("minfs user grant ops read /audit")
    keys = {
        "password": lasting_key(provider, AUDITOR, "corp.anna"),
        "mfa": lasting_key(provider, AUDITOR | {"amr": ["mfa"]}, "corp.anna"),
        "bert": lasting_key(provider, BERT, "ops"),
        "carl": lasting_key(provider, CARL, "ops"),
    }
    for key in keys.values():
        client(key=key).get_object(Bucket="audit", Key="file")
    session = client(key=sign_in(provider, ANNA))
    session.put_object(Bucket="shared", Key="by-anna", Body=keep("files", "/shared/by-anna", b"by anna"))
    assert refusal(sign_in, provider, CARL | {"groups": []}, "ops").startswith("AccessDenied")
    return keys


def on_network():
    """Two disks, of which the witness names only the first, with sign-on memberships, an invitation, and the certificate of the CA."""
    enter()
    empty_state_home()
    os.environ["XDG_STATE_HOME"] = STATE_HOME
    for name in TWO_DISKS:
        disk(name, "size=400m,mode=700")
    provider, option = sign_on_with_console()
    process = serve_s3(TWO_DISKS, f"--bucket shared,payroll,audit {option}")
    until("it survives a disk", lambda: works("minfs cluster") and (answer("cluster")["fault_tolerance"] or {}).get("disks"))
    for path, size in {"/shared/file": 50_000, "/shared/deleted": 100, "/payroll/file": 200, "/audit/file": 300}.items():
        put(path, size)
    keys = fill_memberships(provider)
    until("all replicas are stored", lambda: works("minfs fsck --deep"))
    stop(process)

    # The second disk misses everything from here on.
    process = serve_s3(TWO_DISKS[:1], network())
    for command in ["rm /shared/deleted", "user add dora", "user grant dora write /shared", "user invite dora --to invitation.txt"]:
        run(f"minfs {command}")
    os.remove("files/shared/deleted")
    laptop("connect invitation.txt")
    shutil.copy("laptop/minfs/profiles/default.d/ca.pem", "ca.pem")
    answers = {command: answer(command) for command in ["ls -lR /", "user list"]}
    stop(process)
    shutil.copytree(f"{STATE_HOME}/minfs", "witness")
    pack(answers, {"keys": keys}, "invitation.txt", "ca.pem", "witness", *TWO_DISKS)


def import_bucket():
    """Its source is a second server. The bucket has versions, a delete marker, a multipart object, tags and a legal hold."""
    source = server("source", s3="127.0.0.1:9001")
    s3 = client(port=9001)
    s3.create_bucket(Bucket="imported", ObjectLockEnabledForBucket=True)
    for key, size in [("replaced", 100), ("replaced", 40_000), ("deleted", 200)]:
        s3.put_object(Bucket="imported", Key=key, Body=content(key, size), ContentType="text/x-test", Metadata={"size": str(size)})
    s3.delete_object(Bucket="imported", Key="deleted")
    s3.put_object(Bucket="imported", Key="held", Body=content("held", 300), Tagging="team=a", ObjectLockLegalHoldStatus="ON")
    upload = {"Bucket": "imported", "Key": "deep/parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    part = s3.upload_part(PartNumber=1, Body=content("deep/parts", 30_000), **upload)
    s3.complete_multipart_upload(MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]}, **upload)
    for key, size in {"replaced": 40_000, "held": 300, "deep/parts": 30_000}.items():
        keep("files", f"/imported/{key}", content(key, size))
    key_id, secret = KEYS.values()
    run(f"env AWS_ACCESS_KEY_ID={key_id} AWS_SECRET_ACCESS_KEY={secret} minfs import --verify http://127.0.0.1:9001")
    stop(source)


def fill_people(provider):
    """Erik has made keys with and without a second factor, and Frida is deleted. Returns their keys."""
    provider.seconds = itertools.count(FIRST_TOKEN)
    keys = {
        "password": lasting_key(provider, ERIK, "corp.erik"),
        "mfa": lasting_key(provider, ERIK | {"amr": ["mfa"]}, "corp.erik"),
        "deleted": lasting_key(provider, FRIDA, "corp.frida"),
    }
    for name, key in keys.items():
        client(key=key).put_object(Bucket="shared", Key=f"by-{name}", Body=keep("files", f"/shared/by-{name}", name.encode()))
    run("minfs user delete corp.frida")
    return keys


def followed(follower):
    """Waits for the follower. Returns a time at which it had all changes, and the digests of the files in /shared."""
    began = datetime.now(UTC)

    def is_complete():
        assert follower.poll() is None, Path("follower.log").read_text()
        reached = works("minfs backup list second-site") and answer("backup list second-site").get("follower", {}).get("complete_until")
        return reached and datetime.fromisoformat(reached) > began

    until("the follower has caught up", is_complete)
    digests = {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in Path("files/shared").iterdir()}
    return {datetime.now(UTC).isoformat(): digests}


def site():
    """The archive `16-network` after an upgrade, with sealed blocks, people with claims, an imported bucket and a follower's steps."""
    enter()
    unpack_with_witness("16-network")
    provider, option = sign_on_with_console()
    process = serve_s3(TWO_DISKS, option)
    until("the old blocks are sealed", lambda: works("minfs fsck") and is_sealed())
    os.mkdir("second-site")
    follower = start("follower", "minfs backup follow --every 200ms second-site")
    steps = followed(follower)
    import_bucket()
    keys = fill_people(provider)
    put("/shared/with-checksum", 70_000)
    steps |= followed(follower)
    put("/shared/with-checksum", 60_000)
    run("minfs rm /shared/by-anna")
    os.remove("files/shared/by-anna")
    steps |= followed(follower)
    stop(follower)
    until("all replicas are stored", lambda: works("minfs fsck --deep"))
    commands = ["ls -lR /", "stat /shared/by-mfa", "stat /imported/replaced", "stat /imported/deep/parts"]
    answers = {command: answer(command) for command in commands}
    more = {"keys": keys, "steps": steps, "versions": versions(client(), "imported")}
    stop(process)
    shutil.copytree(f"{STATE_HOME}/minfs", "witness", dirs_exist_ok=True)
    pack(answers, more, "second-site", "witness", *TWO_DISKS)


if __name__ == "__main__":
    main({"disks": disks, "encrypted": encrypted, "network": on_network, "site": site}, at_once=1)
