"""Times backups and restores of MinFS and restic on one tree, and the latency of clients meanwhile. scripts/bench-backup.sh runs it."""

import argparse
import datetime
import filecmp
import hashlib
import hmac
import http.client
import os
import random
import shutil
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

MINFS = str(Path(os.environ["MINFS_BIN_DIR"]) / "minfs")
RESTIC = os.environ.get("MINFS_BENCH_RESTIC", "restic")
KEY, SECRET = "bench", "a-secret-for-the-bench"
LARGE_FILES = 100
# The pause of the client whose latency is measured, in seconds.
PAUSE = 0.005

Word = str | Path


class Results:
    """Seconds and peak memory in MiB, by step and system, one of each for a round."""

    def __init__(self) -> None:
        self.rounds: dict[str, dict[str, list[tuple[float, float]]]] = defaultdict(lambda: defaultdict(list))

    def time(self, step: str, system: str, *command: Word) -> None:
        os.sync()
        begun = time.monotonic()
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode != 0:
            raise subprocess.CalledProcessError(process.returncode, command)
        self.rounds[step][system].append((time.monotonic() - begun, usage.ru_maxrss / 1024))

    def print(self) -> None:
        print("| | system | seconds | as fast as restic | peak MiB |\n|---|---|---:|---:|---:|")
        for step, systems in self.rounds.items():
            for system, rounds in systems.items():
                seconds = [took for took, _ in rounds]
                ratios = [peer / own for (peer, _), own in zip(systems.get("restic", []), seconds, strict=False)]
                ratio = f"{statistics.median(ratios):.1f}" if ratios and system != "restic" else ""
                spread = f"{statistics.median(seconds):.2f} ({min(seconds):.2f}–{max(seconds):.2f})"
                print(f"| {step} | {system} | {spread} | {ratio} | {max(memory for _, memory in rounds):.0f} |")


def run(*command: Word) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


@contextmanager
def server(data: Path, *more: Word) -> Iterator[tuple[int, str, str]]:
    """Runs `minfs server`. Gives its process id, and the addresses of S3 and of the MetaServer."""
    command = [MINFS, "server", "--s3", "127.0.0.1:0", "--console", "off", "--data", data, *more]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        try:
            lines = iter(process.stdout or [])
            s3, meta = (next(line for line in lines if line.startswith(name)).split()[-1] for name in ("S3", "minfs"))
            yield process.pid, s3.removeprefix("http://"), meta
        finally:
            process.kill()


def peak_memory(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) / 1024


def write_files(tree: Path, files: int, large_bytes: int, share: float) -> None:
    """Writes a random share of the files anew. Their content cannot be compressed."""
    for number in random.sample(range(files), round(files * share)):
        folder = tree / "small" / str(number // 100)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"file-{number}").write_bytes(os.urandom(200 + number * 7919 % 16_000))
    for number in random.sample(range(LARGE_FILES), round(LARGE_FILES * share)):
        (tree / f"large-{number}").write_bytes(os.urandom(large_bytes // LARGE_FILES))


def check_same(tree: Path, copy: Path) -> None:
    for file in tree.rglob("*"):
        if file.is_file() and not filecmp.cmp(file, copy / file.relative_to(tree), shallow=False):
            raise ValueError(f"{copy} differs at {file}")
    shutil.rmtree(copy)


def one_round(results: Results, work: Path, meta: str, change: Callable[[], None], with_restic: bool) -> None:
    tree, key, out, repository = work / "tree", work / "key", work / "out", work / "restic"
    restic: list[Word] = [RESTIC, "--repo", repository, "--password-file", key, "--cache-dir", work / "cache", "--quiet"]
    systems: dict[str, tuple[Path, list[Word]]] = {
        "MinFS": (work / "plain", []),
        "MinFS, encrypted": (work / "encrypted", ["--key-file", key]),
    }
    for place, _ in systems.values():
        place.mkdir()
    if with_restic:
        run(*restic, "init")
    for step in ("first backup", "after 1 % has changed"):
        if step != "first backup":
            change()
        if with_restic:
            results.time(step, "restic", *restic, "backup", tree)
        for system, (place, options) in systems.items():
            results.time(step, system, MINFS, "--server", meta, "backup", "create", "--with-content", *options, place)
    if with_restic:
        results.time("restore", "restic", *restic, "restore", f"latest:{tree}", "--target", out)
        check_same(tree, out)
        shutil.rmtree(repository)
    for system, (place, options) in systems.items():
        results.time("restore", f"{system}: extract", MINFS, "backup", "extract", *options, place, "/tree", out)
        check_same(tree, out)
        os.sync()
        begun = time.monotonic()
        with server(work / "restored", "--restore", place, *options) as (pid, _, _):
            results.rounds["restore"][f"{system}: a new server"].append((time.monotonic() - begun, peak_memory(pid)))
        shutil.rmtree(work / "restored")
        shutil.rmtree(place)


def request(connection: http.client.HTTPConnection, host: str, method: str, path: str, body: bytes) -> float:
    """Sends a signed request to S3. Returns its milliseconds."""
    now = datetime.datetime.now(datetime.timezone.utc).strftime("%Y%m%dT%H%M%SZ")
    headers = {"host": host, "x-amz-content-sha256": "UNSIGNED-PAYLOAD", "x-amz-date": now}
    scope, names = f"{now[:8]}/us-east-1/s3/aws4_request", ";".join(headers)
    canonical = "\n".join([method, path, "", *(f"{name}:{value}" for name, value in headers.items()), "", names, "UNSIGNED-PAYLOAD"])
    signature = f"AWS4{SECRET}".encode()
    for part in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(canonical.encode()).hexdigest()}"]:
        signature = hmac.digest(signature, part.encode(), "sha256")
    headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={KEY}/{scope}, SignedHeaders={names}, Signature={signature.hex()}"
    begun = time.monotonic()
    connection.request(method, path, body or None, headers)
    answer = connection.getresponse()
    if not answer.read() and method == "GET" or answer.status != 200:
        raise ValueError(f"{method} {path}: {answer.status}")
    return (time.monotonic() - begun) * 1000


def print_latencies(work: Path, s3: str, meta: str, seconds: float) -> None:
    """One client puts and gets 64 KiB. First backups run one after the other meanwhile."""
    run(MINFS, "--server", meta, "mkdir", "/probe")
    connection, body, place = http.client.HTTPConnection(s3), os.urandom(64 << 10), work / "busy"
    print("\n| a client's milliseconds | put: median | p99 | get: median | p99 |\n|---|---:|---:|---:|---:|")
    for case, limit in [("no backup", None), ("a backup with --bwlimit 50M", "50M"), ("a backup without a limit", "0")]:
        took: dict[str, list[float]] = {"PUT": [], "GET": []}
        left = seconds
        while left > 0:
            place.mkdir()
            os.sync()
            command: list[Word] = [MINFS, "--server", meta, "backup", "create", "--with-content", "--bwlimit", limit or "0", place]
            backup, begun = subprocess.Popen(command, stdout=subprocess.DEVNULL) if limit else None, time.monotonic()
            while time.monotonic() < begun + left and (backup is None or backup.poll() is None):
                for method, times in took.items():
                    times.append(request(connection, s3, method, "/probe/object", body if method == "PUT" else b""))
                time.sleep(PAUSE)
            left -= time.monotonic() - begun
            if backup:
                if backup.poll():
                    raise subprocess.CalledProcessError(backup.returncode, command)
                backup.kill()
                backup.wait()
            shutil.rmtree(place)
        cells = (f"{statistics.quantiles(times, n=100)[at]:.1f}" for times in took.values() for at in (49, 98))
        print(f"| {case} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--files", type=int, default=30_000)
    parser.add_argument("--large-mib", type=int, default=2048)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--latency-seconds", type=float, default=15)
    parser.add_argument("--without-restic", action="store_true")
    arguments = parser.parse_args()
    for name in [name for name in os.environ if name.startswith(("MINFS_", "RESTIC_"))]:
        del os.environ[name]
    os.environ.update(MINFS_ACCESS_KEY=KEY, MINFS_SECRET_KEY=SECRET)
    results = Results()
    with tempfile.TemporaryDirectory() as name, server(Path(name) / "data") as (_, s3, meta):
        work = Path(name)
        (work / "key").write_text(SECRET)

        def change(share: float = 0.01) -> None:
            write_files(work / "tree", arguments.files, arguments.large_mib << 20, share)
            run(MINFS, "--server", meta, "sync", work / "tree", "minfs:/tree")

        change(1)
        for _ in range(arguments.rounds):
            one_round(results, work, meta, change, not arguments.without_restic)
        results.print()
        if arguments.latency_seconds:
            print_latencies(work, s3, meta, arguments.latency_seconds)


if __name__ == "__main__":
    main()
