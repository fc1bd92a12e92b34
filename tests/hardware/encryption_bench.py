"""What encryption costs: an encrypted data directory beside a plain one on the same disk, and SSE-C beside plain objects.

    unshare --net --mount python3 tests/hardware/encryption_bench.py BIN_DIR
"""

import base64
import hashlib
import json
import os
import statistics
import time
from pathlib import Path

from hosts import KEYS, benchmark, mount_loop, random_file, run, server

ROUNDS, MIB = 5, 1 << 20
CURL = f"curl -sSf --aws-sigv4 aws:amz:us-east-1:s3 -u {':'.join(KEYS.values())} -H x-amz-content-sha256:UNSIGNED-PAYLOAD"


def seconds(command: str, is_cold: bool) -> float:
    if is_cold:
        for path in Path("disk").glob("**/blocks/blocks/**/*"):
            file = os.open(path, os.O_RDONLY)
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            os.close(file)
    began = time.monotonic()
    run(command)
    return time.monotonic() - began


def compare(what: str, amount: int, plain: str, encrypted: str, is_cold: bool = False) -> None:
    """They take turns."""
    rounds = [[seconds(command, is_cold) for command in (plain, encrypted)] for _ in range(ROUNDS)]
    rates = [amount / statistics.median(column) for column in zip(*rounds, strict=True)]
    ratios = sorted(one / other for one, other in rounds)
    print(f"| {what} | {rates[0]:.0f} | {rates[1]:.0f} | {statistics.median(ratios):.2f} ({ratios[0]:.2f}–{ratios[-1]:.2f}) |", flush=True)


def measure() -> None:
    os.mkdir("disk")
    mount_loop("disk", "12g")
    key = os.urandom(32)
    Path("key").write_bytes(key)
    random_file("large", 256 * MIB)
    random_file("small", 4096)
    plain = server("disk/plain", "--bucket bench --trusted-proxy 127.0.0.1 --allow-sse-c")
    server("disk/encrypted", "--bucket bench --encryption-key-file key", s3="127.0.0.1:9100")
    for what, amount, options, name, is_cold in [
        ("put 256 MiB, in MiB/s", 256, "-T large", "large", False),
        ("get it, from the page cache", 256, "-o /dev/null", "large", False),
        ("get it, from the disk", 256, "-o /dev/null", "large", True),
        ("puts of 4 KiB a second, 16 clients", 2000, "-Z --parallel-max 16 -T small", "[1-2000]", False),
    ]:
        compare(what, amount, *(f"{CURL} {options} http://127.0.0.1:{port}/bench/{name}" for port in (9000, 9100)), is_cold)
    values = {"algorithm": "AES256", "key": base64.b64encode(key).decode(), "key-md5": base64.b64encode(hashlib.md5(key).digest()).decode()}
    sse_c = "-H x-forwarded-proto:https" + "".join(f" -H x-amz-server-side-encryption-customer-{name}:{value}" for name, value in values.items())
    url = "http://127.0.0.1:9000/bench"

    def memory() -> str:
        return next(line for line in Path(f"/proc/{plain.pid}/status").read_text().splitlines() if line.startswith("VmHWM"))

    # Both are anonymous, because curl signs these headers in a wrong order.
    statement = {"Effect": "Allow", "Principal": "*", "Action": ["s3:GetObject", "s3:PutObject"], "Resource": "arn:aws:s3:::bench/*"}
    Path("policy").write_text(json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
    run(f"{CURL} -T policy {url}?policy=")
    before = memory()
    for what, options in [("SSE-C: put 256 MiB", "-T large"), ("SSE-C: get it", "-o /dev/null")]:
        compare(what, 256, f"curl -sSf {options} {url}/large", f"curl -sSf {options} {sse_c} {url}/sealed")
    print(f"the server without SSE-C: {before}; with it: {memory()}")


benchmark(measure)
