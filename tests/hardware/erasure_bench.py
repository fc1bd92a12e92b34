"""Measures erasure coding at 4+2 with six directories of one disk, beside replicas. All data is in TMPDIR. It needs root.

    unshare --net --mount python3 -B tests/hardware/erasure_bench.py BIN_DIR
"""

import http.client
import json
import os
import statistics
import time
from collections.abc import Callable
from pathlib import Path

from hosts import KEYS, benchmark, data_server, fetch, meta_server, random_file, run, start, stop, until

MIB = 1 << 20
ROUNDS = 5
LARGE = 512 * MIB
DISKS = [f"d{number}" for number in range(1, 7)]
SIGNED = f"--aws-sigv4 aws:amz:us-east-1:s3 -u {':'.join(KEYS.values())} -H x-amz-content-sha256:UNSIGNED-PAYLOAD"


def seconds(command: str) -> float:
    began = time.monotonic()
    run(command)
    return time.monotonic() - began


def is_converted(keeps_replicas: bool = False) -> bool:
    status = json.loads(run("minfs erasure --json"))
    progress = status["progress"]
    if not progress or progress["waiting_bytes"] or bool(progress["coded_bytes"]) != bool(status["scheme"]):
        return False
    return keeps_replicas or not progress["surplus_blocks"]


def on_disks() -> int:
    return int(run(f"du -scB1 {' '.join(DISKS)}").split()[-2])


def of_process(pid: int, file: str, name: str) -> int:
    return next(int(line.split()[1]) for line in Path(f"/proc/{pid}/{file}").read_text().splitlines() if line.startswith(name))


def read_rate() -> float:
    return LARGE / MIB / statistics.median(seconds("sh -c 'minfs cat /bench/large >/dev/null'") for _ in range(ROUNDS))


def request(s3: http.client.HTTPConnection, method: str, path: str, body: bytes | None = None) -> float:
    began = time.monotonic()
    s3.request(method, path, body)
    answer = s3.getresponse()
    said = answer.read()
    assert answer.status < 300, said
    return time.monotonic() - began


def latencies(goes_on: Callable[[], bool]) -> str:
    """One client puts and gets 64 KiB, a hundred times a second at most."""
    s3, body, puts, gets = http.client.HTTPConnection("127.0.0.1", 9000), os.urandom(64 << 10), [], []
    while len(puts) % 100 or goes_on():
        puts.append(request(s3, "PUT", "/bench/small", body))
        gets.append(request(s3, "GET", "/bench/small"))
        time.sleep(0.01)
    return ", ".join(f"{statistics.quantiles(times, n=100)[98] * 1000:.1f}" for times in (puts, gets))


def cluster() -> None:
    meta_server("127.0.0.1", 3, "history: {keep: 0}\n", scheduler="erasure_delay: 0s")
    servers = [data_server(number, "127.0.0.1") for number in range(1, 7)]
    start("s3", "minfs s3 --listen 127.0.0.1:9000 --bucket bench")
    until("S3 serves", lambda: fetch("127.0.0.1:12000", "/ready")[0] == 200)
    anybody = {"Effect": "Allow", "Principal": "*", "Action": ["s3:GetObject", "s3:PutObject"], "Resource": "arn:aws:s3:::bench/*"}
    Path("policy").write_text(json.dumps({"Version": "2012-10-17", "Statement": [anybody]}))
    run(f"curl -sSf {SIGNED} -X DELETE http://127.0.0.1:9000/bench?publicAccessBlock=")
    run(f"curl -sSf {SIGNED} -T policy http://127.0.0.1:9000/bench?policy=")
    random_file("large", LARGE)
    random_file("1", MIB)
    run("minfs put large /bench/large")
    run(f"curl -sSf -Z {SIGNED} -T 1 http://127.0.0.1:9000/bench/[1-256]")

    def memory() -> int:
        return max(of_process(server.pid, "status", "VmHWM") for server in servers) >> 10

    replicated, before = read_rate(), memory()
    began = time.monotonic()
    run("minfs erasure 4+2 --yes")
    until("all is coded", lambda: is_converted(keeps_replicas=True), 600)
    print(f"coded at {(LARGE / MIB + 256) / (time.monotonic() - began):.0f} MiB/s")
    # This wait is not timed, because the count of the last replicas can be as old as `scheduler.fsck_interval`.
    until("the replicas are deleted", is_converted, 600)
    print(f"space: {on_disks() / (LARGE + 256 * MIB):.3f} times the content")
    coded = read_rate()
    for server in servers[:2]:
        stop(server)
    degraded = read_rate()
    print(f"MiB/s read: {replicated:.0f} replicated, {coded:.0f} coded, {degraded:.0f} without two DataServers")
    servers[:2] = [data_server(number, "127.0.0.1") for number in (1, 2)]
    print(f"MiB of memory of a DataServer, at most: {before} with replicas, {memory()} with coding")

    run("minfs erasure off --yes")
    until("all is replicated", is_converted, 600)
    end = time.monotonic() + 15
    print(f"p99 of put and get in ms: {latencies(lambda: time.monotonic() < end)} without coding")
    run("minfs erasure 4+2 --yes")
    print(f"p99 of put and get in ms: {latencies(lambda: not is_converted())} while it codes")


benchmark(cluster)
