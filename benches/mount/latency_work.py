"""The data and the workloads of latency.py. The data are written through the mount `near`, and read through the mount `far`."""

import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

IMAGE_BYTES = 100_000
THIS = f"{sys.executable} -B {Path(__file__).absolute()}"

# The commands that create each set of data.
DATA = {
    "tree": f"{THIS} tree tree && tar -cf tree.tar tree && tar -C near -xf tree.tar",
    # git reads each file again that is as new as its index, so the index is written in a later second.
    "repo": f"{THIS} tree repo && git -C repo init -q && git -C repo add . && git -C repo -c user.name=a -c user.email=a@example.com commit -qm a"
    " && git clone -q --no-local repo near/repo && sleep 2 && git -C near/repo status",
    "venv": f"{sys.executable} -m venv venv && cp -r --preserve=timestamps venv near/",
    "few": f"{THIS} images near/few 200",
    "many": f"{THIS} images near/many 2000",
    "photos": "mkdir near/photos && head -c 50M /dev/urandom | split -b 1M - near/photos/",
    "large": "head -c 128M /dev/urandom >near/large",
}


@dataclass
class Workload:
    name: str
    data: str
    command: str
    # cold: a new mount. warm: the same work 2 s later. remount: a new mount that keeps its cache on disk, if it has one.
    # shared: the near mount appends to a log at the top of the data twice a second.
    states: str = "cold warm"
    # The most round trips and bytes that a cold mount of MinFS may take.
    round_trips: int = sys.maxsize
    received: int = sys.maxsize


WORKLOADS = [
    Workload("ls -lR", "tree", "ls -lR far/tree"),
    Workload("git status", "repo", "git -C far/repo status", "cold warm shared", round_trips=80),
    Workload("grep -r", "tree", "grep -r abc far/tree"),
    Workload("cp -r out", "tree", "cp -r far/tree $(mktemp -dp .)"),
    Workload("tar -c", "tree", "tar -C far -c tree | wc -c"),
    Workload("python import", "venv", "far/venv/bin/python -Bc 'import pip._vendor.requests'", "cold warm shared"),
    Workload("epoch, 200 of 200", "few", f"{THIS} epoch far/few 200 1", "cold warm remount"),
    Workload("epoch, 200 of 2000", "many", f"{THIS} epoch far/many 2000 1", "cold", round_trips=230, received=300 * IMAGE_BYTES),
    Workload("epoch, 200 of 2000, 8 threads", "many", f"{THIS} epoch far/many 2000 8", "cold", received=300 * IMAGE_BYTES),
    Workload("50 files of 1 MiB", "photos", "cat far/photos/*", "cold"),
    Workload("stream 128 MiB", "large", "cat far/large", "cold warm remount"),
    Workload("tar -x, sync", "tree", "mkdir far/new && tar -C far/new -xf tree.tar && sync far/new", "cold"),
]


def put(path: str, data: bytes) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_bytes(data)


def make_tree(top: str, draw: random.Random) -> None:
    """Writes 300 files into 40 directories. Half of the files are below 4 KB."""
    folders = [top]
    for number in range(39):
        folders.append(f"{draw.choice([it for it in folders if it.count('/') < 4])}/d{number}")
    for number in range(300):
        text = draw.randbytes(int(draw.lognormvariate(7.6, 1.2))).hex("\n", 32)
        put(f"{folders[number % 40]}/f{number}.c", text.encode())


def main(verb: str, top: str, count: str = "0", threads: str = "1") -> None:
    draw = random.Random(1)
    images = [f"{top}/class{number % 10}/{number:04}.jpg" for number in range(int(count))]
    if verb == "tree":
        make_tree(top, draw)
    elif verb == "images":
        for path in images:
            put(path, draw.randbytes(IMAGE_BYTES))
    else:
        assert sum(len(names) for _, _, names in os.walk(top)) == len(images)
        with ThreadPoolExecutor(int(threads)) as pool:
            assert set(pool.map(lambda path: len(Path(path).read_bytes()), draw.sample(images, 200))) == {IMAGE_BYTES}


if __name__ == "__main__":
    main(*sys.argv[1:])
