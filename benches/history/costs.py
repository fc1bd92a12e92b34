"""Measures what the history costs: CPU time beside another release, metadata, and searches. scripts/bench-history.sh runs it."""

import argparse
import math
import os
import shutil
import sqlite3
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

PROGRAMS = Path(os.environ["MINFS_BIN_DIR"])
COMMITS_PER_SECOND = 170
# In this time the database gets the 1,000 versions that a name may have, with their content in the cache of inline content.
WARM_UP_MINUTES = 20

Word = str | Path


def run(*command: Word) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def cpu_seconds(pid: int) -> float:
    """The CPU time of a process and its descendants."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    children = [int(child) for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK") + sum(map(cpu_seconds, children))


@dataclass
class Server:
    """A `minfs server` with its mount."""

    program: Path
    pid: int
    address: str
    data: Path
    mount: Path

    def minfs(self, *arguments: Word) -> None:
        run(self.program, "--server", self.address, *arguments)

    def metadata_bytes(self) -> int:
        return sum(file.stat().st_blocks * 512 for file in self.data.glob("**/data.mdb") if "snapshots" not in file.parts)


@contextmanager
def server(programs: Path) -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as name:
        data = Path(name) / "data"
        mount = Path(name) / "mount"
        command: list[Word] = [programs / "minfs", "server", data, "--s3", "127.0.0.1:0", "--console", "off", "--mount", mount]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
            try:
                lines = iter(process.stdout or [])
                address = next(line for line in lines if line.startswith("minfs")).split()[-1]
                next(line for line in lines if line.startswith("Try it"))
                if not mount.is_mount():
                    raise RuntimeError(f"{mount} is not mounted")
                yield Server(programs / "minfs", process.pid, address, data, mount)
            finally:
                process.terminate()


def write_tree(top: Path, files: int) -> None:
    for number in range(files):
        folder = top / str(number // 100)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"file-{number}").write_bytes(os.urandom(200 + number * 7919 % 8000))


def commit(database: Path, commits: int, pause: float = 0, seconds: float = math.inf) -> int:
    """Commits one row at a time, and returns how many it has had time for. SQLite creates and deletes its journal for each."""
    with closing(sqlite3.connect(database, autocommit=True)) as connection:
        connection.execute("create table if not exists rows (id integer primary key, value blob)")
        begun = time.monotonic()
        for number in range(commits):
            if time.monotonic() > begun + seconds:
                return number
            connection.execute("replace into rows values (?, ?)", (number % 1000, os.urandom(100)))
            time.sleep(max(0, begun + number * pause - time.monotonic()))
    return commits


def print_cpu_times(work: Path, other: Path, rounds: int) -> None:
    tree = work / "tree"
    write_tree(tree, 20_000)
    run("tar", "-cf", work / "tree.tar", "-C", work, "tree")
    repository = shutil.copytree(tree, work / "repository")
    git: list[Word] = ["git", "-C", repository, "-c", "maintenance.auto=false", "-c", "user.name=bench", "-c", "user.email=bench@example.com"]
    for arguments in (["init"], ["add", "."], ["commit", "-m", "all"], ["gc"]):
        run(*git, *arguments)

    def put(it: Server) -> None:
        for _ in range(5):
            it.minfs("cp", "-r", tree, "minfs:/")

    jobs: dict[str, Callable[[Server], object]] = {
        "20,000 puts, five times to the same names": put,
        "`tar -x` of 20,000 files": lambda it: run("tar", "-xf", work / "tree.tar", "-C", it.mount),
        "`git clone` of 20,000 files": lambda it: run("git", "clone", "--no-local", repository, it.mount / "clone"),
        "2,000 commits of SQLite": lambda it: commit(it.mount / "db", 2000),
    }
    print("| CPU seconds of server and mount | this build | the other | ratio: median (range) |\n|---|---:|---:|---:|")
    for name, job in jobs.items():
        took: dict[Path, list[float]] = {PROGRAMS: [], other: []}
        for number in range(rounds):
            for programs in sorted(took, reverse=number % 2 == 1):
                with server(programs) as it:
                    before = cpu_seconds(it.pid)
                    job(it)
                    # This waits for the changes that the mount has queued.
                    it.minfs("du", "/")
                    took[programs].append(cpu_seconds(it.pid) - before)
        ratios = [own / others for own, others in zip(took[PROGRAMS], took[other], strict=True)]
        medians = " | ".join(f"{statistics.median(seconds):.2f}" for seconds in took.values())
        print(f"| {name} | {medians} | {statistics.median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f}) |", flush=True)


def print_metadata(minutes: int) -> None:
    sizes = []
    commits = 0
    begun = time.monotonic()
    with server(PROGRAMS) as it:
        for _ in range(WARM_UP_MINUTES + minutes):
            commits += commit(it.mount / "db", 60 * COMMITS_PER_SECOND, 1 / COMMITS_PER_SECOND, seconds=60)
            sizes.append(it.metadata_bytes() / 1e6)
    rate = commits / (time.monotonic() - begun)
    hourly = (sizes[-1] - sizes[WARM_UP_MINUTES - 1]) * 60 / minutes
    each = ", ".join(f"{size:.1f}" for size in sizes)
    print(f"\nSQLite at {rate:.0f} commits a second adds {hourly:.1f} MB of metadata an hour (MB after each minute: {each}).")


def print_searches(work: Path) -> None:
    """Half of the files are deleted one by one, so that the history grows with them."""
    write_tree(work / "part", 1000)
    (work / "empty").mkdir()
    commands = [["log", "/saved"], ["restore", "-n", "/saved"], ["restore", "-n", "/emptied"], ["log", "/0"], ["df"]]
    print("\n| files |", " | ".join(f"`{' '.join(command)}`, ms" for command in commands), "|\n|---:|" + "---:|" * len(commands))
    with server(PROGRAMS) as it:
        for number in range(20):
            it.minfs("put", work / "part" / "0" / f"file-{number}", "/saved")
        it.minfs("sync", work / "part", "minfs:/emptied")
        shutil.rmtree(it.mount / "emptied")
        for number in range(200):
            it.minfs("sync", work / "part", f"minfs:/{number}")
            if number % 2:
                shutil.rmtree(it.mount / str(number))
            if number + 1 in (20, 200):
                cells = " | ".join(f"{median_ms(it, command):.0f}" for command in commands)
                print(f"| {(number + 1) * 1000:,} | {cells} |", flush=True)


def median_ms(it: Server, command: list[str]) -> float:
    took = []
    for _ in range(21):
        begun = time.monotonic()
        it.minfs(*command)
        took.append(time.monotonic() - begun)
    return statistics.median(took) * 1000


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--beside", type=Path)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--minutes", type=int, default=40)
    arguments = parser.parse_args()
    for name in [name for name in os.environ if name.startswith("MINFS_")]:
        del os.environ[name]
    with tempfile.TemporaryDirectory() as name:
        if arguments.beside:
            print_cpu_times(Path(name), arguments.beside.resolve(), arguments.rounds)
        print_searches(Path(name))
    if arguments.minutes:
        print_metadata(arguments.minutes)


if __name__ == "__main__":
    main()
