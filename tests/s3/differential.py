"""Runs random sequences of S3 calls against the gateway and against another implementation, and compares the answers.

The key of the gateway is in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. At the first difference, the sequence is shrunk
and printed, and the exit code is 1. The section "Compared with another implementation" of `docs/reference/s3.md` has the accepted
differences.
"""

import argparse
import collections
import dataclasses
import datetime
import functools
import hashlib
import json
import os
import random
import sys
import uuid

import boto3
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ClientError

# Keys that are each other's directories, folders, keys that sort around the slash, and keys that cannot be paths.
KEYS = ["a", "a/", "a/b", "a/b/", "a/b/c", "a.b", "a0", "b", "b/c", "a//b", "a/%self", "é +&"]
# An object of up to 16 KiB takes another way through the gateway than a larger one.
SIZES = [0, 0, 5, 5, 300, 20_000]
MODES = ["GOVERNANCE", "GOVERNANCE", "COMPLIANCE"]
BLOCKS = ["BlockPublicAcls", "BlockPublicPolicy", "IgnorePublicAcls", "RestrictPublicBuckets"]


@dataclasses.dataclass(frozen=True)
class Version:
    """The version id that the step with this number answered with."""

    step: int


@dataclasses.dataclass(frozen=True)
class Content:
    step: int
    size: int

    def bytes(self):
        return random.Random(self.step).randbytes(self.size)


@dataclasses.dataclass
class Step:
    """A method of `Side` or of boto3's client, and its arguments without the bucket."""

    number: int
    call: str
    arguments: dict

    def __str__(self):
        arguments = ", ".join(f"{name}={value!r}" for name, value in self.arguments.items())
        return f"{self.number:4}  {self.call}({arguments})"


def etag_of(content):
    return f'"{hashlib.md5(content).hexdigest()}"'


class Sequence:
    """The steps of one seed. They do not depend on answers, so any of them can be left out to shrink the sequence."""

    def __init__(self, seed, length, most_parts):
        self.random = random.Random(seed)
        self.keys = self.random.sample(KEYS, self.random.randint(2, 5))
        self.most_parts = most_parts
        self.steps = []
        self.versioning = None
        self.versions = {key: ["null"] for key in self.keys}
        self.etags = {key: [etag_of(b"never stored")] for key in self.keys}
        weights = {self.put: 8, self.copy: 4, self.multipart: 2, self.delete: 6, self.delete_many: 1}
        weights |= {self.tag: 1, self.read: 6, self.list: 4, self.configure: 2, self.publish: 5}
        self.has_lock = seed % 3 == 2
        if self.has_lock:
            self.set_versioning("Enabled")
            self.add("put_object_lock_configuration", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
            weights[self.lock] = 10
        elif self.chance(0.4):
            self.set_versioning("Enabled")
        # Else most copies and reads would find nothing.
        for key in self.keys[1:]:
            self.put(key)
        while len(self.steps) < length:
            (step,) = self.random.choices(list(weights), list(weights.values()))
            step(self.random.choice(self.keys))
        self.read_and_delete_everything()

    def chance(self, probability):
        return self.random.random() < probability

    def add(self, call, **arguments):
        self.steps.append(Step(len(self.steps), call, arguments))

    def wrote(self, key):
        if self.versioning == "Enabled":
            self.versions[key].append(Version(len(self.steps) - 1))

    def content(self, sizes):
        return Content(len(self.steps), self.random.choice(sizes))

    def perhaps_version(self, key):
        named = self.chance(0.5 if self.versioning else 0.2)
        return {"VersionId": self.random.choice(self.versions[key])} if named else {}

    def some_etag(self, key):
        return self.random.choice(self.etags[key][-2:])

    def description(self):
        """What is stored beside the content."""
        step = len(self.steps)
        options = {"Metadata": {"step": str(step)}, "Tagging": f"step={step}"}
        return {"ContentType": f"text/x-{step}"} | {name: one for name, one in options.items() if self.chance(0.4)}

    def put(self, key):
        content = self.content(SIZES)
        conditions = [{"IfNoneMatch": "*"}, {"IfNoneMatch": self.some_etag(key)}, {"IfMatch": self.some_etag(key)}]
        more = self.random.choice([{}, {}, {}, {}, {"ACL": "public-read"}, *conditions])
        if self.has_lock and self.chance(0.4):
            more = more | {"ObjectLockMode": self.random.choice(MODES), "ObjectLockRetainUntilDate": self.date()}
        self.add("put_object", Key=key, Body=content, **self.description(), **more)
        self.etags[key].append(etag_of(content.bytes()))
        self.wrote(key)

    def copy(self, key):
        source = self.random.choice(self.keys)
        more = {"IfNoneMatch": "*"} if source != key and self.chance(0.2) else {}
        if self.chance(0.4):
            more |= {"MetadataDirective": "REPLACE", "TaggingDirective": "REPLACE"} | self.description()
        # AWS does not document whether `null` may be copied onto itself where there are no other versions.
        version = self.perhaps_version(source) if source != key or self.versioning else {}
        self.add("copy", Key=key, CopySource={"Key": source} | version, **more)
        self.wrote(key)

    def multipart(self, key):
        parts = [self.content([7, 20_000]) for _ in range(self.random.randint(1, self.most_parts))]
        if self.chance(0.4):
            source = self.random.choice(self.keys)
            parts[-1] = {"Key": source} | self.perhaps_version(source)
        end = self.random.choice(["complete", "complete", "complete", "abort"])
        self.add("multipart", Key=key, parts=parts, end=end, **self.description())
        self.wrote(key)

    def delete(self, key):
        version = self.perhaps_version(key)
        condition = {"IfMatch": self.some_etag(key)} if not version and self.chance(0.15) else {}
        self.add("delete_object", Key=key, **version, **condition)
        if not version:
            self.wrote(key)

    def delete_many(self, _key):
        keys = self.random.sample(self.keys, self.random.randint(1, len(self.keys)))
        objects = [{"Key": key} | self.perhaps_version(key) for key in keys]
        self.add("delete_objects", Delete={"Objects": objects})
        for one in objects:
            if "VersionId" not in one:
                self.wrote(one["Key"])

    def tag(self, key):
        version = self.perhaps_version(key)
        if self.chance(0.7):
            tags = {"TagSet": [{"Key": "at", "Value": str(len(self.steps))}]}
            self.add("put_object_tagging", Key=key, **version, Tagging=tags)
        else:
            self.add("delete_object_tagging", Key=key, **version)

    def publish(self, key):
        """Changes who may read, and looks at it."""
        canned = self.random.choice(["private", "public-read", "authenticated-read"])
        kind = self.random.choice(["object", "object", "policy", "policy", "bucket", "settings"])
        if kind == "object":
            version = self.perhaps_version(key)
            self.add("put_object_acl", Key=key, **version, ACL=canned)
            self.add("get_object_acl", Key=key, **version)
        elif kind == "policy":
            if self.chance(0.7):
                self.add("policy", keys=key[: self.random.randint(0, len(key))] + "*")
            else:
                self.add("delete_bucket_policy")
            self.add("get_bucket_policy")
        elif kind == "bucket":
            self.add("put_bucket_acl", ACL=canned)
            self.add("get_bucket_acl")
        else:
            # moto only stores these, so they go before they have an effect.
            block = {name: self.chance(0.5) for name in BLOCKS}
            self.add("put_public_access_block", PublicAccessBlockConfiguration=block)
            self.add("put_bucket_ownership_controls", OwnershipControls={"Rules": [{"ObjectOwnership": "ObjectWriter"}]})
            for verb in ("get", "delete", "get"):
                self.add(f"{verb}_public_access_block")
                self.add(f"{verb}_bucket_ownership_controls")
        self.add("stranger", Key=self.random.choice(self.keys))

    def date(self):
        return datetime.datetime(self.random.randint(2090, 2093), 1, 1, tzinfo=datetime.UTC)

    def lock(self, key):
        at = {"Key": key, "VersionId": self.random.choice(self.versions[key][-3:])}
        bypass = {"BypassGovernanceRetention": self.chance(0.4)}
        kind = self.random.choice(["retention", "hold", "delete"])
        if kind == "retention":
            wanted = {"Mode": self.random.choice(MODES), "RetainUntilDate": self.date()}
            self.add("put_object_retention", **at, **bypass, Retention=wanted)
        elif kind == "hold":
            self.add("put_object_legal_hold", **at, LegalHold={"Status": self.random.choice(["ON", "OFF"])})
        else:
            self.add("delete_object", **at, **bypass)
        self.add("head_object", **at)

    def read(self, key):
        call = self.random.choice(["get_object", "get_object", "head_object", "get_object_tagging"])
        ranges = [{"Range": f"bytes={one}"} for one in ("0-0", "2-", "-3", "4-17000", "300-")]
        conditions = [{name: self.some_etag(key)} for name in ("IfMatch", "IfNoneMatch")]
        more = self.random.choice([{}, self.random.choice(ranges), self.random.choice(conditions)])
        self.add(call, Key=key, **self.perhaps_version(key), **({} if call == "get_object_tagging" else more))

    def list(self, key):
        call = self.random.choice(["list_objects", "list_objects_v2", "list_object_versions", "list_object_versions"])
        more = {"Prefix": key[: self.random.randint(1, len(key))]} if self.chance(0.5) else {}
        if self.chance(0.5):
            more["Delimiter"] = self.random.choice("///b")
        elif call == "list_objects_v2" and self.chance(0.5):
            more["StartAfter"] = self.random.choice(self.keys)
        self.add("pages", of=call, size=self.random.choice([1, 2, 3, 1000]), **more)

    def configure(self, _key):
        if self.has_lock or self.chance(0.3):
            self.add("put_bucket_tagging", Tagging={"TagSet": [{"Key": "at", "Value": str(len(self.steps))}]})
        else:
            self.set_versioning("Suspended" if self.versioning == "Enabled" or self.chance(0.2) else "Enabled")

    def set_versioning(self, status):
        self.versioning = status
        self.add("put_bucket_versioning", VersioningConfiguration={"Status": status})

    def read_and_delete_everything(self):
        """Shows what the random reads have missed, and which version becomes current when another one goes."""
        self.add("pages", of="list_objects_v2", size=1000)
        self.add("pages", of="list_object_versions", size=1000)
        versions = [(key, version) for key in self.keys for version in self.versions[key]]
        self.random.shuffle(versions)
        for key, version in versions:
            named = {"VersionId": version} if self.versioning else {}
            self.add("get_object", Key=key, **named)
            self.add("delete_object", Key=key, **named)
            self.add("get_object", Key=key)
        self.add("pages", of="list_object_versions", size=1000)
        self.add("delete_bucket")


class Skipped(Exception):
    """The step names the version of a step that made none."""


class Side:
    """One implementation with a new bucket. It turns answers into values that both sides must agree on."""

    FIELDS = ["ETag", "VersionId", "DeleteMarker", "CopySourceVersionId", "Metadata", "ContentRange", "TagSet"]
    FIELDS += ["ObjectLockMode", "ObjectLockRetainUntilDate", "OwnershipControls", "PublicAccessBlockConfiguration"]

    def __init__(self, client, is_peer):
        self.s3, self.is_peer = client, is_peer
        self.bucket = f"differential-{uuid.uuid4().hex}"
        self.s3.create_bucket(Bucket=self.bucket)
        self.ids = {}  # by step and key
        self.plain_etags = {}

    def run(self, step):
        arguments = self.resolved(step.arguments) | {"Bucket": self.bucket}
        try:
            answer = getattr(self, step.call, None) or getattr(self.s3, step.call)
            answer = answer(**arguments)
        except ClientError as error:
            response = error.response["ResponseMetadata"]
            found = {"status": response["HTTPStatusCode"], "error": error.response["Error"]["Code"]}
            if step.call == "head_object":  # moto names a marker only here
                found["DeleteMarker"] = response["HTTPHeaders"].get("x-amz-delete-marker")
            return found
        if step.call in ("pages", "stranger"):
            return answer
        if step.call == "delete_objects":
            return self.deleted(step, answer)
        if "VersionId" not in arguments and step.call in ("put_object", "copy", "multipart", "delete_object"):
            self.note(step, arguments["Key"], answer.get("VersionId"))
        return self.compared(step, answer)

    def note(self, step, key, version):
        if version not in (None, "null"):
            self.ids[step.number, key] = version

    def resolved(self, value, key=None):
        if isinstance(value, dict):
            return {name: self.resolved(one, value.get("Key")) for name, one in value.items()}
        if isinstance(value, list):
            return [self.resolved(one) for one in value]
        if isinstance(value, Version):
            if (value.step, key) not in self.ids:
                raise Skipped
            return self.ids[value.step, key]
        return value.bytes() if isinstance(value, Content) else value

    def named(self, version):
        """Maps a version id to the step that created it, so that both sides can be compared. A missing id means `null`."""
        steps = (Version(step) for (step, _), known in self.ids.items() if known == version)
        return "null" if version is None else next(steps, version)

    def compared(self, step, answer):
        answer |= answer.get("CopyObjectResult", {})
        found = {name: answer[name] for name in self.FIELDS if answer.get(name)}
        if step.call not in ("put_bucket_tagging", "policy"):  # AWS documents both 200 and 204
            found["status"] = answer["ResponseMetadata"]["HTTPStatusCode"]
        for name in ("VersionId", "CopySourceVersionId"):
            found[name] = self.named(found.get(name))
        if step.call in ("get_object", "head_object"):
            found |= {name: answer[name] for name in ("ContentLength", "ContentType")}
        if answer.get("ObjectLockLegalHoldStatus") == "ON":
            found["hold"] = True
        if "Policy" in answer:
            found["Policy"] = answer["Policy"].replace(self.bucket, "BUCKET")
        if "Grants" in answer:
            found["Grants"] = sorted((one["Grantee"].get("URI", "owner"), one["Permission"]) for one in answer["Grants"])
        if "Body" in answer:
            found["Body"] = etag_of(answer["Body"].read())
        if "ETag" in found and step.call != "multipart":
            found["ETag"] = self.plain(found["ETag"])
        return {name: value for name, value in found.items() if value != "null"}

    def plain(self, etag):
        """The gateway's copy of a multipart object keeps the ETag of its source. That of AWS gets the MD5."""
        return self.plain_etags.get(etag, etag)

    def deleted(self, step, answer):
        found = {one["Key"]: one["Code"] for one in answer.get("Errors", [])}
        for one in answer.get("Deleted", []):
            if "VersionId" in one:
                found[one["Key"]] = self.named(one["VersionId"])
            else:
                self.note(step, one["Key"], one.get("DeleteMarkerVersionId"))
                found[one["Key"]] = one.get("DeleteMarker", False), self.named(one.get("DeleteMarkerVersionId"))
        return found

    def policy(self, Bucket, keys):
        statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{Bucket}/{keys}"}
        return self.s3.put_bucket_policy(Bucket=Bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))

    def stranger(self, **arguments):
        """What a request without a signature gets. moto tells everybody that a key is missing."""
        try:
            return {"Body": etag_of(client(self.s3.meta.endpoint_url).get_object(**arguments)["Body"].read())}
        except ClientError:
            return {"error": "refused"}

    def copy(self, CopySource, **arguments):
        return self.s3.copy_object(CopySource=CopySource | {"Bucket": self.bucket}, **arguments)

    def multipart(self, parts, end, **arguments):
        upload = {name: arguments[name] for name in ("Bucket", "Key")}
        upload["UploadId"] = self.s3.create_multipart_upload(**arguments)["UploadId"]
        sent, content, has_md5s = [], b"", True
        for number, part in enumerate(parts, 1):
            if isinstance(part, dict):
                source = part | {"Bucket": self.bucket}
                copied = self.s3.get_object(**source)["Body"].read()
                content += copied
                # The gateway does not read a multipart object to find the MD5 of a part that is copied from it.
                has_md5s &= etag_of(copied) not in self.plain_etags.values()
                answer = self.s3.upload_part_copy(PartNumber=number, CopySource=source, **upload)["CopyPartResult"]
            else:
                content += part
                answer = self.s3.upload_part(PartNumber=number, Body=part, **upload)
            sent.append({"PartNumber": number, "ETag": answer["ETag"]})
        if end == "abort":
            return self.s3.abort_multipart_upload(**upload)
        answer = self.s3.complete_multipart_upload(MultipartUpload={"Parts": sent}, **upload)
        self.plain_etags[answer["ETag"]] = etag_of(content)
        return answer if has_md5s else answer | {"ETag": None}

    def pages(self, of, size, **arguments):
        """A whole list. The gateway's pages together must be the peer's single one: moto loses entries between pages."""
        size = 1000 if self.is_peer else size
        found = {name: [] for name in ("Contents", "Versions", "DeleteMarkers", "CommonPrefixes")}
        pages = self.s3.get_paginator(of).paginate(PaginationConfig={"PageSize": size}, **arguments)
        for number, page in enumerate(pages):
            if number > 1000 or sum(len(page.get(name, [])) for name in found) > size:
                return {"error": f"page {number} is too long, or the list does not end"}
            for name, entries in found.items():
                entries += [self.entry(one) for one in page.get(name, [])]
        return {name: entries for name, entries in found.items() if entries}

    def entry(self, listed):
        found = {name: listed[name] for name in ("Key", "Prefix", "Size", "IsLatest") if name in listed}
        if "VersionId" in listed:
            found["VersionId"] = self.named(listed["VersionId"])
        if "ETag" in listed:
            found["ETag"] = self.plain(listed["ETag"])
        return found


def first_difference(clients, steps, seen):
    """The steps up to the first one with different answers, and these answers. `None`: there is no such step."""
    sides = Side(clients[0], is_peer=False), Side(clients[1], is_peer=True)
    for count, step in enumerate(steps, 1):
        try:
            ours, theirs = (side.run(step) for side in sides)
        except Skipped:
            continue
        if ours != theirs:
            return steps[:count], ours, theirs
        seen[step.call, "error" in ours] += 1
    return None


def shrunk(clients, difference):
    """Leaves out ever smaller runs of steps, as long as a difference remains."""
    run = len(difference[0])
    while run > 1:
        run = (run + 1) // 2
        for start in reversed(range(0, len(difference[0]) - 1, run)):
            *steps, last = difference[0]
            if start < len(steps):
                fewer = [*steps[:start], *steps[start + run :], last]
                difference = first_difference(clients, fewer, collections.Counter()) or difference
    return difference


@functools.cache
def client(endpoint, key=None, secret=None):
    config = Config(retries={"total_max_attempts": 1}, s3={"addressing_style": "path"}, signature_version=None if key else UNSIGNED)
    keys = {"aws_access_key_id": key, "aws_secret_access_key": secret}
    return boto3.client("s3", endpoint_url=endpoint, region_name="us-east-1", config=config, **keys)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("endpoint", help="of the gateway")
    parser.add_argument("--seed", type=int, default=0, help="of the first sequence; the next one has the next number")
    parser.add_argument("--sequences", type=int, default=6)
    parser.add_argument("--steps", type=int, default=40, help="random steps of a sequence")
    parser.add_argument("--peer", help="its endpoint; its key is in PEER_ACCESS_KEY and PEER_SECRET_KEY (default: moto)")
    options = parser.parse_args()
    if options.peer:
        peer = client(options.peer, os.environ["PEER_ACCESS_KEY"], os.environ["PEER_SECRET_KEY"])
    else:
        import corrected_moto

        peer = client(corrected_moto.start(), "test", "test")
    clients = client(options.endpoint, os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]), peer
    seen = collections.Counter()
    for seed in range(options.seed, options.seed + options.sequences):
        # Others refuse a small part unless it is the last one.
        steps = Sequence(seed, options.steps, most_parts=1 if options.peer else 3).steps
        if difference := first_difference(clients, steps, seen):
            steps, ours, theirs = shrunk(clients, difference)
            print(f"--seed {seed} --steps {options.steps}: the answers to the last of these steps differ", *steps, sep="\n")
            print(f"gateway: {ours}\npeer:    {theirs}")
            return 1
    for call in sorted({call for call, _ in seen}):
        print(f"{call}: {seen[call, False]} done, {seen[call, True]} refused")
    return 0


if __name__ == "__main__":
    sys.exit(main())
