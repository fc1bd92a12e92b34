"""The operations on the settings of a bucket."""

import json
from dataclasses import replace

from doors import WRITER
from model import Folder

PUBLIC, SECRET = "pub", "secret"


def create(world, bucket, has_lock=False):
    s3 = world.site.s3

    def action():
        s3.call("create_bucket", bucket, ObjectLockEnabledForBucket=has_lock)
        if has_lock:
            lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}}
            s3.call("put_object_lock_configuration", bucket, ObjectLockConfiguration=lock)

    what = f"s3: create {bucket}" + " with a default retention" * has_lock
    world.step(what, action, {bucket: Folder(has_lock=has_lock, versioning=has_lock)})


def configure(world, bucket, name, change, **sent):
    """`change` has one field of the model. A value that is false deletes the setting."""
    ((field, value),) = change.items()
    call, sent = (f"put_{name}", sent) if value else (f"delete_{name.removesuffix('_configuration')}", {})
    changes = {bucket: replace(world.tree[bucket], **change)}
    shown = sorted(value) if field == "policy" else value
    world.step(f"s3: set {field} of {bucket} to {shown}", lambda: world.site.s3.call(call, bucket, **sent), changes)


def set_policy(world, bucket, is_on):
    """Everybody may read one folder, and the writer nothing of another one."""
    kinds = [("Allow", "*", "s3:GetObject", f"{bucket}/{PUBLIC}"), ("Deny", WRITER, "s3:*", f"{bucket}/{SECRET}")] * is_on
    statements = [
        {"Effect": effect, "Principal": {"AWS": [who]}, "Action": [action], "Resource": [f"arn:aws:s3:::{folder[1:]}/*"]}
        for effect, who, action, folder in kinds
    ]
    change = {"policy": frozenset((effect, folder) for effect, _, _, folder in kinds)}
    configure(world, bucket, "bucket_policy", change, Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))


def set_block(world, bucket, is_on):
    block = {"IgnorePublicAcls": True, "RestrictPublicBuckets": True}
    configure(world, bucket, "public_access_block", {"block": is_on}, PublicAccessBlockConfiguration=block)


def set_ownership(world, bucket, is_on):
    controls = {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
    configure(world, bucket, "bucket_ownership_controls", {"ownership": is_on}, OwnershipControls=controls)


def set_lifecycle(world, bucket, is_on):
    days = world.dice.randrange(100, 10_000) if is_on else None
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": days}}]}
    configure(world, bucket, "bucket_lifecycle_configuration", {"lifecycle": days}, LifecycleConfiguration=rules)


def set_cors(world, bucket, is_on):
    origin = f"https://{world.word()}.example" if is_on else None
    rules = {"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": [origin]}]}
    configure(world, bucket, "bucket_cors", {"cors": origin}, CORSConfiguration=rules)


def set_bucket_tags(world, bucket, is_on):
    word = world.word()
    change = {"bucket_tags": {"word": word} if is_on else {}}
    configure(world, bucket, "bucket_tagging", change, Tagging={"TagSet": [{"Key": "word", "Value": word}]})


SWITCHES = (set_policy, set_block, set_ownership, set_lifecycle, set_cors, set_bucket_tags)


def enable_versioning(world, bucket):
    configure(world, bucket, "bucket_versioning", {"versioning": True}, VersioningConfiguration={"Status": "Enabled"})


def set_quota(world, bucket, limit):
    changes = {bucket: replace(world.tree[bucket], quota=limit)}
    world.step(f"command: quota of {limit} at {bucket}", lambda: world.site.command.run("quota", bucket, "--bytes", limit), changes)


def make_private(world, bucket):
    old = world.tree[bucket]
    new = replace(old, closed=old.closed + 1, policy=frozenset(it for it in old.policy if it[0] == "Deny"))
    world.step(f"command: public --off {bucket}", lambda: world.site.command.run("public", "--off", bucket), {bucket: new})
