"""What record.py and check.py share: the keys and settings with which the archives of `minfs server` were made.

The archives depend on these values, so do not change one. The disk labels have the servers' ports, and a person's identity has the
provider's port. So both programs run in a network namespace of their own (hosts.py), where these ports are free.
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path += [str(TESTS / "hardware"), str(TESTS / "integrations")]

import boto3  # noqa: E402
import botocore.config  # noqa: E402
from botocore.exceptions import ClientError  # noqa: E402
from disks import serve  # noqa: E402
from hosts import KEYS, NEAR, disk, run  # noqa: E402
from provider import CLIENT, Provider  # noqa: E402

DISKS = ["d1", "d2", "d3"]
DISK_KEY = "0123456789abcdef" * 4
CUSTOMER_KEY = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "a made-up key of thirty-two byte"}
ANNA = {"sub": "1", "preferred_username": "anna", "groups": ["editors"]}
PROVIDER_PORT = 7777

# The values below belong to the archive `network`.
TWO_DISKS = DISKS[:2]
CONSOLE = "http://127.0.0.1:13000/"
# The labels store the witness's absolute path. This directory exists on every machine, and holds no checkout.
STATE_HOME = "/var/local"
# When the provider issued its first token. Each later token is a second younger.
FIRST_TOKEN = 1_700_000_000
MEMBERSHIP_RULES = [
    {"claims": {"groups": "editors"}, "grants": {"/shared": "write"}},
    {"claims": {"groups": "editors", "amr": "mfa"}, "grants": {"/payroll": "read"}},
    {"claims": {"groups": "auditors"}, "grants": {"/audit": "read"}},
    {"claims": {"groups": "operators"}, "user": "ops"},
]
AUDITOR = ANNA | {"groups": ["editors", "auditors"]}
BERT = {"sub": "2", "preferred_username": "bert", "groups": ["operators"]}
CARL = {"sub": "3", "preferred_username": "carl", "groups": ["operators"]}

# The values below belong to the archive `site`.
ERIK = {"sub": "5", "preferred_username": "erik", "groups": ["editors"]}
FRIDA = {"sub": "6", "preferred_username": "frida", "groups": ["editors"]}


def unpack(name, disks=()):
    """Returns what the release said. Each of the `disks` is a device of its own."""
    for one in disks:
        disk(one, "size=400m,mode=700")
    run(["tar", "-xzf", TESTS / f"golden/formats/{name}.tar.gz"])
    return json.loads(Path("answers.json").read_text())


def unpack_with_witness(name):
    """Also puts the witness at the path that the labels have."""
    recorded = unpack(name, TWO_DISKS)
    empty_state_home()
    shutil.copytree("witness", f"{STATE_HOME}/minfs")
    return recorded


def versions(s3, bucket):
    """What a client can learn about each version and delete marker, in a form that JSON keeps."""
    listing = s3.list_object_versions(Bucket=bucket)
    found = []
    for version in listing["Versions"]:
        name = {"Bucket": bucket, "Key": version["Key"], "VersionId": version["VersionId"]}
        got = s3.get_object(**name)
        facts = {field: got.get(field) for field in ("ETag", "LastModified", "ContentType", "Metadata", "ObjectLockLegalHoldStatus")}
        facts["sha256"] = hashlib.sha256(got["Body"].read()).hexdigest()
        facts["tags"] = s3.get_object_tagging(**name)["TagSet"]
        found.append(name | facts | {"IsLatest": version["IsLatest"]})
    for marker in listing["DeleteMarkers"]:
        found.append({field: marker[field] for field in ("Key", "VersionId", "LastModified", "IsLatest")})
    return json.loads(json.dumps(found, default=str))


def answer(command):
    """The document of a command, also if its exit code reports a server that is behind."""
    done = subprocess.run(["minfs", "--json", *command.split()], capture_output=True, timeout=120, check=False)
    document = json.loads(done.stdout)
    assert not document.get("error"), f"{command}: {document}"
    return document


def client(service="s3", key=None, port=9000):
    """It plays a TLS proxy, because SSE-C needs TLS."""
    id, secret = key or KEYS.values()
    config = botocore.config.Config(signature_version="s3v4", retries={"total_max_attempts": 1})
    made = boto3.client(service, "us-east-1", endpoint_url=f"http://127.0.0.1:{port}", aws_access_key_id=id,
                        aws_secret_access_key=secret, config=config)
    made.meta.events.register("before-send", lambda request, **_: request.headers.update({"X-Forwarded-Proto": "https"}))
    return made


def refusal(call, *arguments, **options):
    """The error code and the message of a request that is refused."""
    try:
        call(*arguments, **options)
    except ClientError as error:
        return "{Code}: {Message}".format(**error.response["Error"])
    raise AssertionError(f"not refused: {arguments} {options}")


def serve_s3(disks, more=""):
    return serve(disks, f"--trusted-proxy 127.0.0.1 {more}")


def key_file(key):
    """The option for a file with this key."""
    Path("disk.key").write_text(f"{key}\n")
    os.chmod("disk.key", 0o600)
    return "--encryption-key-file disk.key"


def webhooks(receiver):
    """The option for the target `hook`."""
    Path("webhooks.yaml").write_text(json.dumps({"targets": {"hook": {"url": receiver.url, "buckets": ["events"]}}}))
    return "--webhooks webhooks.yaml"


def sign_on():
    """A new provider, and the option for it."""
    provider = Provider(PROVIDER_PORT)
    rules = [{"claims": {"groups": "editors"}, "grants": {"/shared": "write", "/coded": "read"}}]
    corp = {"issuer": provider.issuer, "audiences": [CLIENT[0]], "name_claim": "preferred_username", "rules": rules}
    Path("sign-on.yaml").write_text(json.dumps({"providers": {"corp": corp}}))
    return provider, "--sign-on sign-on.yaml"


def sign_on_with_console():
    """A new provider at which people can also sign in to the console, and the option for it."""
    provider = Provider(PROVIDER_PORT)
    Path("client.secret").write_text(CLIENT[1])
    corp = {"issuer": provider.issuer, "client_id": CLIENT[0], "client_secret_file": "client.secret"}
    corp |= {"name_claim": "preferred_username", "rules": MEMBERSHIP_RULES}
    Path("sign-on.yaml").write_text(json.dumps({"console_url": CONSOLE, "providers": {"corp": corp}}))
    return provider, "--sign-on sign-on.yaml"


def network():
    """Gives this namespace the address that is in the invitation, and returns the option for it."""
    run(f"ip address add {NEAR} dev lo")
    return f"--network {NEAR}"


def empty_state_home():
    """Only this namespace sees the empty directory."""
    disk(STATE_HOME, "mode=755")


def laptop(command, code=0):
    """Runs `minfs` with nothing but the profiles in laptop/."""
    unset = " ".join(f"-u {name}" for name in [*KEYS, "MINFS_SERVER"])
    return run(f"env {unset} XDG_CONFIG_HOME={os.getcwd()}/laptop minfs {command}", code)


def sign_in(provider, claims, role="corp"):
    """A temporary key."""
    keys = client("sts").assume_role_with_web_identity(
        RoleArn=f"arn:aws:iam::000000000000:role/{role}", RoleSessionName="test", WebIdentityToken=provider.token(**claims)
    )["Credentials"]
    return keys["AccessKeyId"], keys["SecretAccessKey"]


def cursor():
    """The stored cursor of the target `hook`."""
    return int(answer("stat /.minfs-events/hook").get("extended", {}).get("s3.cursor", 0))


def is_sealed():
    """Whether every block has a checksum in the state."""
    return "no checksum yet" not in run("minfs fsck")
