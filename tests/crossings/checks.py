"""What is compared with the model after each step. A new check is a function with `@check`. They run in this order."""

import base64
import datetime
import hashlib
import json
import os
import stat
import zlib
from collections import Counter
from dataclasses import replace
from pathlib import Path

from doors import Refused
from model import File, Such, bucket_of, is_in, name_of

CHECKS = []
HEADERS = ("ContentType", "CacheControl", "ContentDisposition")
TYPES = {".html": "text/html", ".css": "text/css", "": "binary/octet-stream"}


def check(function):
    CHECKS.append(function)
    return function


def md5(content):
    return hashlib.md5(content).hexdigest()


def crc32(content):
    return base64.b64encode(zlib.crc32(content).to_bytes(4, "big")).decode()


def short(value):
    return f"{len(value)} bytes with the MD5 {md5(value)[:8]}" if isinstance(value, bytes) else repr(value)


def differences(node, seen, **expected):
    """`expected` has what a door shows in another form than the model has it."""
    pairs = {field: (expected[field] if field in expected else getattr(node, field), value) for field, value in seen.items()}
    return [
        f"{field} is {short(value)}, not {short(wanted)}"
        for field, (wanted, value) in pairs.items()
        if not (wanted.fits(value) if isinstance(wanted, Such) else wanted == value)
    ]


def compare(world, path, door, seen, **expected):
    """Also gives the model the values that it did not know."""
    node = world.tree[path]
    wrong = differences(node, seen, **expected)
    assert not wrong, f"{path} in {door}: {'; '.join(wrong)}"
    if learned := {field: value for field, value in seen.items() if isinstance(getattr(node, field, None), Such)}:
        world.tree[path] = replace(node, **learned)


def in_mount(world, path):
    local = Path(world.site.mount.point + path)
    status = local.lstat()
    seen = {"mode": stat.S_IMODE(status.st_mode), "uid": status.st_uid, "gid": status.st_gid}
    seen["user"] = {name: os.getxattr(local, name) for name in os.listxattr(local)}
    return seen | ({"content": local.read_bytes()} if stat.S_ISREG(status.st_mode) else {})


def listed(world, bucket):
    objects = world.site.s3.call("list_objects_v2", bucket).get("Contents", [])
    return {f"{bucket}/{it['Key']}": it for it in objects if not it["Key"].endswith("/")}


def in_list(entry):
    return {"modified": round(entry["LastModified"].timestamp() * 1000)}


def tags_of(answer):
    return {tag["Key"]: tag["Value"] for tag in answer.get("TagSet", [])}


def renew(world, bucket):
    """A gateway keeps the settings of a bucket for a second, unless it changes one itself."""
    s3 = world.site.s3
    if tags := s3.find("get_bucket_tagging", bucket).get("TagSet"):
        s3.call("put_bucket_tagging", bucket, Tagging={"TagSet": tags})
    else:
        s3.call("delete_bucket_tagging", bucket)


@check
def a_refusal_leaves_the_old_or_the_new(world):
    for path, candidates in sorted(world.doubts.items()):
        seen = in_mount(world, path) if os.path.lexists(world.site.mount.point + path) else None
        if seen and "content" in seen:
            seen |= in_list(listed(world, bucket_of(path))[path])
        fitting = [it for it in candidates if (not differences(it, seen) if it and seen else it is seen)]
        assert fitting, f"{path} is {'neither the old nor the new one' if seen else 'lost'}"
        if fitting[0] is not world.tree.get(path):
            world.tree.apply({path: fitting[0]})


@check
def the_mount_shows_the_model(world):
    point, tree = world.site.mount.point, world.tree
    found = set()
    for bucket in world.buckets:
        for folder, _, names in os.walk(point + bucket):
            if "/%uploads" not in folder:
                found |= {path.removeprefix(point) for path in [folder, *(f"{folder}/{name}" for name in names)]}
    for path in reversed(tree.folders()):
        if tree[path].is_implicit and path not in found and len(tree.below(path)) == 1:
            del tree[path]
    assert found == set(tree), f"missing: {sorted(set(tree) - found)}; unexpected: {sorted(found - set(tree))}"
    for path in filter(world.is_due, sorted(tree)):
        compare(world, path, "the mount", in_mount(world, path))


@check
def buckets_have_their_settings(world):
    for bucket in filter(world.is_due, world.tree.buckets()):
        renew(world, bucket)

        def get(what, bucket=bucket):
            return world.site.s3.find(f"get_{what}", bucket)

        def folder_of(statement):
            (resource,) = statement["Resource"]
            return "/" + resource.removeprefix("arn:aws:s3:::").removesuffix("/*")

        statements = json.loads(get("bucket_policy").get("Policy", "{}")).get("Statement", [])
        seen = {
            "policy": {(it["Effect"], folder_of(it)) for it in statements},
            "block": "PublicAccessBlockConfiguration" in get("public_access_block"),
            "ownership": "BucketOwnerEnforced" in str(get("bucket_ownership_controls")),
            "versioning": get("bucket_versioning").get("Status") == "Enabled",
            "lifecycle": next((it["Expiration"]["Days"] for it in get("bucket_lifecycle_configuration").get("Rules", [])), None),
            "cors": next((it["AllowedOrigins"][0] for it in get("bucket_cors").get("CORSRules", [])), None),
            "bucket_tags": tags_of(get("bucket_tagging")),
            "has_lock": "ObjectLockConfiguration" in get("object_lock_configuration"),
            "quota": world.site.command.json("stat", bucket)["quota"]["bytes"],
        }
        compare(world, bucket, "its settings", seen)


@check
def s3_lists_the_model(world):
    entries = {path: entry for bucket in world.tree.buckets() for path, entry in listed(world, bucket).items()}
    assert sorted(entries) == world.tree.files(), f"S3 lists {sorted(entries)}"
    for path, entry in entries.items():
        file, etag = world.tree[path], entry["ETag"].strip('"')
        # One that is no MD5 has a dash, and must never have stood for other content.
        is_its_own = "-" in etag and world.etags.setdefault(etag, file.content) == file.content
        fitting = etag if is_its_own else md5(file.content)
        seen = in_list(entry) | {"etag": etag, "size": entry["Size"]}
        compare(world, path, "the list of S3", seen, etag=file.etag or fitting, size=len(file.content))


def lock_of(answer):
    until = answer.get("ObjectLockRetainUntilDate")
    return until and ("own" if until > datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=2) else "default")


@check
def s3_shows_each_attribute(world):
    s3, tree = world.site.s3, world.tree
    for path in filter(world.is_due, tree.files()):
        file, answer = tree[path], s3.call("get_object", path, ChecksumMode="ENABLED")
        seen = {
            "content": answer["Body"].read(),
            "checksum": answer.get("ChecksumCRC32"),
            "metadata": answer["Metadata"],
            "headers": {name: answer[name] for name in HEADERS if name in answer},
            "tags": tags_of(s3.call("get_object_tagging", path)) if answer.get("TagCount") else {},
            "lock": lock_of(answer),
        }
        if not tree.bucket(path).block:
            seen["acl"] = "AllUsers" in str(s3.call("get_object_acl", path)["Grants"])
        checksum = file.checksum or Such("none, or the right one", lambda seen, file=file: seen in (None, crc32(file.content)))
        headers = {"ContentType": TYPES[Path(path).suffix]} | file.headers
        compare(world, path, "S3", seen, checksum=checksum, headers=headers, acl=tree.has_acl(path, file))


@check
def the_console_and_the_command_give_the_content(world):
    paths = list(filter(world.is_due, world.tree.files()))
    for path in paths:
        compare(world, path, "the console", {"content": world.site.console.read(path)})
    # A process for each step would take too long.
    if paths and not world.checked:
        assert world.site.command.run("cat", *paths) == b"".join(world.tree[path].content for path in paths), f"cat of {paths}"


def got(read, path):
    """`None`: it is denied."""
    try:
        return read(path)
    except Refused as refusal:
        assert refusal.kind == "denied", f"{path}: {refusal}"
        return None


def writer_may_read(world, path):
    return not world.tree.has_statement("Deny", path) and (bucket_of(path) in world.writable or world.tree.is_public(path))


@check
def only_those_who_may_can_read(world):
    site, tree = world.site, world.tree
    for path in tree.files():
        readers = [("a stranger", site.read_as_stranger, tree.is_public(path))]
        if world.is_due(path):
            may_in_console = bucket_of(path) in world.writable and not tree.has_statement("Deny", path)
            readers.append(("the writer, through S3,", site.writers_s3.read, writer_may_read(world, path)))
            readers.append(("the writer, in the console,", site.writers_console.read, may_in_console))
        for who, read, may in readers:
            content = got(read, path)
            assert content == (tree[path].content if may else None), f"{who} gets {short(content)} of {path}"


@check
def versions_stay(world):
    """An old version keeps its id, its size and its lock, also when its folder is renamed, deleted or brought back."""
    s3 = world.site.s3
    for bucket in world.tree.buckets():
        folder = world.tree[bucket]
        if not folder.versioning:
            continue
        versions = [it for it in s3.call("list_object_versions", bucket).get("Versions", []) if not it["Key"].endswith("/")]
        paths = {(name_of(it["Key"]), it["VersionId"], it["Size"]): f"{bucket}/{it['Key']}" for it in versions}
        known = world.versions.get(folder.identity)
        if known is not None:
            assert known.keys() <= paths.keys(), f"{bucket} has lost the versions {sorted(known.keys() - paths.keys())}"
            added = Counter(path for version, path in paths.items() if version not in known)
            for path, count in world.new_versions.items():
                assert not is_in(path, bucket) or added[path] == count, f"{path} has {added[path]} new versions, not {count}"
            # After a step: the one that was current. At the end: all.
            last = {paths[version]: version for version in sorted(known, key=lambda version: version[1])}
            for version in last.values() if world.checked else known:
                if (lock := known[version]) and world.is_due(path := paths[version]):
                    seen = lock_of(s3.call("head_object", path, VersionId=version[1]))
                    assert seen in (lock, "own"), f"the version {version[1]} of {path} has the lock {seen}, not {lock}"
        locks = dict.fromkeys(paths) | (known or {})
        for it in versions:
            if it["IsLatest"] and isinstance(file := world.tree.get(f"{bucket}/{it['Key']}"), File):
                locks[name_of(it["Key"]), it["VersionId"], it["Size"]] = file.lock
        world.versions[folder.identity] = locks
