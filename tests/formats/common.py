"""What record.py and check.py share: the keys and settings with which the archives of `minfs server` were made.

The archives depend on these values, so do not change one. The disk labels have the servers' ports, and a person's identity has the
provider's port. So both programs run in a network namespace of their own (hosts.py), where these ports are free.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path += [str(TESTS / "hardware"), str(TESTS / "integrations")]

import boto3  # noqa: E402
import botocore.config  # noqa: E402
from disks import serve  # noqa: E402
from hosts import KEYS  # noqa: E402
from provider import CLIENT, Provider  # noqa: E402

DISKS = ["d1", "d2", "d3"]
DISK_KEY = "0123456789abcdef" * 4
CUSTOMER_KEY = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "a made-up key of thirty-two byte"}
ANNA = {"sub": "1", "preferred_username": "anna", "groups": ["editors"]}
PROVIDER_PORT = 7777


def answer(command):
    """The document of a command, also if its exit code reports a server that is behind."""
    done = subprocess.run(["minfs", "--json", *command.split()], capture_output=True, timeout=120, check=False)
    document = json.loads(done.stdout)
    assert not document.get("error"), f"{command}: {document}"
    return document


def client(service="s3", key=None):
    """It plays a TLS proxy, because SSE-C needs TLS."""
    id, secret = key or KEYS.values()
    config = botocore.config.Config(signature_version="s3v4", retries={"total_max_attempts": 1})
    made = boto3.client(service, "us-east-1", endpoint_url="http://127.0.0.1:9000", aws_access_key_id=id,
                        aws_secret_access_key=secret, config=config)
    made.meta.events.register("before-send", lambda request, **_: request.headers.update({"X-Forwarded-Proto": "https"}))
    return made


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


def sign_in(provider, claims):
    """A temporary key."""
    keys = client("sts").assume_role_with_web_identity(
        RoleArn="arn:aws:iam::000000000000:role/corp", RoleSessionName="test", WebIdentityToken=provider.token(**claims)
    )["Credentials"]
    return keys["AccessKeyId"], keys["SecretAccessKey"]


def cursor():
    """The stored cursor of the target `hook`."""
    return int(answer("stat /.minfs-events/hook").get("extended", {}).get("s3.cursor", 0))
