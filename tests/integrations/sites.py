"""What the tests of this directory share. tests/support/servers.py starts their servers; tests/cluster/integrations.rs runs them."""

import itertools
import json
import random
import subprocess
import sys
import urllib.request
from pathlib import Path

import boto3
import botocore.config
from botocore.exceptions import ClientError

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
import servers  # noqa: E402

NUMBERS = itertools.count()


def saved(document, **beside):
    """The path of a new file with this text or JSON. The others are in its directory."""
    return servers.local_tree({"file.yaml": document if isinstance(document, str | bytes) else json.dumps(document)} | beside) / "file.yaml"


def own_host():
    """An address whose ports are free."""
    return f"127.{random.randrange(150, 200)}.{random.randrange(256)}.{random.randrange(2, 255)}"


def client(service, url, key=(None, None), token=None, ca=None):
    config = botocore.config.Config(retries={"total_max_attempts": 1}, signature_version=None if key[0] else botocore.UNSIGNED)
    return boto3.client(service, "us-east-1", endpoint_url=url, aws_access_key_id=key[0], aws_secret_access_key=key[1],
                        aws_session_token=token, verify=ca and str(ca), config=config)


def code_of(call, **arguments):
    """The error code of a request, or None."""
    try:
        call(**arguments)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return None


def metric(url, name):
    with urllib.request.urlopen(f"{url}/metrics", timeout=30) as answer:
        return sum(float(line.split()[-1]) for line in answer.read().decode().splitlines() if line.startswith(name))


class Server(servers.Standalone):
    """`minfs server` at an address that stays the same when it starts again."""

    def __init__(self, *options, host=None, **environment):
        self.host, self.data, self.more, self.environment = host or own_host(), servers.local_tree({}), options, environment
        self.endpoint, self.monitoring = f"http://{self.host}:9000", f"http://{self.host}:12000"
        self.start()
        self.s3 = client("s3", self.endpoint, self.key)

    def start(self):
        super().__init__(*self.more, data=self.data, s3=f"{self.host}:9000", **self.environment)

    def log(self):
        return (self.data / "minfs.log").read_text()


class Gateway(servers.Program):
    """`minfs s3` of a secured cluster."""

    def __init__(self, cluster, *options):
        self.host, self.security = own_host(), cluster.dir / "security"
        self.name, self.endpoint, self.monitoring = f"s3-{next(NUMBERS)}", f"https://{self.host}:9000", f"http://{self.host}:12000"
        cluster.minfs("security", "issue", "--dir", self.security, "gateway", self.name, "--host", self.host)
        self.options = ["--server", cluster.addresses, "--security-dir", self.security / self.name, *options]
        self.options += ["--record", cluster.dir / f"{self.name}.audit"]
        self.start()

    def start(self):
        self.process = servers.start("minfs", "s3", "--listen", f"{self.host}:9000", *self.options)
        assert self.process.stdout.readline(), (servers.WORK / "servers.log").read_text()[-2000:]

    def client(self, service, *key, **more):
        return client(service, self.endpoint, *key, ca=self.security / "ca.pem", **more)


def mount(case, site, *options):
    """A mount of all files, until the end of the test."""
    point = servers.local_tree({})
    process = servers.start("minfs", *site.options, "mount", *options, point)
    assert process.stdout.readline()
    case.addCleanup(subprocess.run, ["fusermount3", "-uz", point], check=False)
    return point
