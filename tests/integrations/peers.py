"""A real MinIO and a real SeaweedFS, from `scripts/setup.sh minio seaweedfs`. Import this before boto3."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

CACHE = Path.home() / ".cache/minfs"
# MinIO never answers `Expect: 100-continue` for an empty upload.
os.environ["BOTO_EXPERIMENTAL__NO_EMPTY_CONTINUE"] = "true"
sys.path.append(str(CACHE / "s3"))
from botocore.exceptions import BotoCoreError, ClientError  # noqa: E402
from sites import NUMBERS, client, own_host, servers  # noqa: E402

MC = {"PATH": f"{CACHE}/minio/bin:{servers.PROGRAMS}:/usr/bin:/bin", "MC_CONFIG_DIR": str(servers.WORK / "mc"), "MC_UPDATE": "off"}


def shell(script, cwd=None, **environment):
    """Runs commands of `mc` and `minfs`."""
    return subprocess.run(["bash", "-c", script], cwd=cwd, env=MC | environment, capture_output=True, text=True, timeout=900)


def alias(name, url):
    done = shell(f"mc alias set {name} {url} '{servers.KEY[0]}' '{servers.KEY[1]}'")
    assert done.returncode == 0, done


def serve(url, command, **environment):
    """Returns a client, and the URL."""
    home = servers.local_tree({})
    with open(home / "log", "w") as log:
        servers.processes.append(subprocess.Popen(command, cwd=home, env=MC | {"HOME": home} | environment, stdout=log, stderr=log))
    s3 = client("s3", url, servers.KEY)

    def answers():
        with contextlib.suppress(BotoCoreError, ClientError):
            return s3.list_buckets()

    servers.until(f"{command[0]} answers", answers)
    return s3, url


def minio(**settings):
    # MinIO listens on all loopback addresses, and would share a port with another MinIO.
    address = f"{own_host()}:{9100 + next(NUMBERS)}"
    subprocess.run(["ip", "address", "add", address.split(":")[0], "dev", "lo"], check=True)
    quiet = dict.fromkeys(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"], "off")
    command = ["minio", "server", "--address", address, "data"]
    return serve(f"http://{address}", command, MINIO_ROOT_USER=servers.KEY[0], MINIO_ROOT_PASSWORD=servers.KEY[1], **quiet | settings)


def seaweedfs():
    host = own_host()
    options = f"server -s3 -ip={host} -dir=. -master.telemetry=false -master.volumeSizeLimitMB=64 -volume.max=200".split()
    return serve(f"http://{host}:8333", [CACHE / "weed/bin/weed", *options], PYTHONPATH=CACHE / "weed",
                 AWS_ACCESS_KEY_ID=servers.KEY[0], AWS_SECRET_ACCESS_KEY=servers.KEY[1])
