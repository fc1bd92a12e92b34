"""What the tests of policies and of object lock share: a client without a key, and the command `minfs`."""

import datetime
import json
import os
import subprocess

from behaviour import S3, client, refused
from botocore import UNSIGNED

STRANGER = client(signature_version=UNSIGNED)


def minfs(*arguments, fails=None, stdin=b""):
    """Its output. `fails`: a text in the error that it must end with."""
    done = subprocess.run([os.environ["MINFS"], *arguments], input=stdin, capture_output=True, check=False)
    assert (done.returncode != 0) == bool(fails) and (fails or "") in done.stderr.decode(), (arguments, done)
    return done.stdout.decode()


def denied(call, **arguments):
    return refused("403" if call.__name__.startswith("head") else "AccessDenied", 403, call, **arguments)


def statement(bucket, action, keys="*", effect="Allow", who="*", **conditions):
    """`keys`: `None` for the bucket itself."""
    resource = f"arn:aws:s3:::{bucket}" + ("" if keys is None else f"/{keys}")
    made = {"Effect": effect, "Principal": {"AWS": who}, "Action": [f"s3:{one}" for one in action.split()], "Resource": resource}
    return made | ({"Condition": conditions} if conditions else {})


def set_policy(bucket, *statements):
    S3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))


def in_days(days):
    return (datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)).replace(microsecond=0)
