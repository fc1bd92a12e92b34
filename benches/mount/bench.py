"""Runs workloads.sh in each system, and prints a table. scripts/bench-mount.sh describes the options."""

import argparse
import os
import signal
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from systems import SYSTEMS, Site, free_ports

# The seconds of each round, by workload. None: it failed.
Times = dict[str, list[float | None]]


def run_workloads(site: Site, times: Times, scale: int, limit: int) -> str:
    """Returns the sizes."""
    command = [Path(__file__).with_name("workloads.sh"), *site.mount_points()]
    environment = os.environ | {"SCALE": str(scale), "LIMIT": str(limit)}
    sizes = ""
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or []:
            print(line, end="", file=sys.stderr)
            if line.startswith("#"):
                sizes = line.strip("# \n")
            else:
                name, seconds = line.split()[:2]
                times.setdefault(name, []).append(None if seconds == "FAILED" else float(seconds))
    return sizes


def median(times: Times, name: str) -> float | None:
    rounds = times.get(name, [None])
    return None if None in rounds else statistics.median(seconds or 0.0 for seconds in rounds)


def shown(seconds: float | None) -> str:
    return "failed" if seconds is None else f"{seconds:.3f}"


def ratio(other: float | None, ours: float | None) -> str:
    return f"{other / ours:.2f}" if other and ours else ""


def report(results: dict[str, Times]) -> None:
    ours = results.get("minfs", {})
    peers = [name for name in results if not name.startswith("minfs") and ours]
    heads = [f"{SYSTEMS[name].title}, s" for name in results] + [f"rate against {SYSTEMS[name].title}" for name in peers]
    rows = [["workload", *heads], ["---"] + ["---:"] * len(heads)]
    for workload in dict.fromkeys(workload for times in results.values() for workload in times):
        seconds = [shown(median(times, workload)) for times in results.values()]
        rows.append([workload, *seconds, *(ratio(median(results[name], workload), median(ours, workload)) for name in peers)])
    print(*(f"| {' | '.join(row)} |" for row in rows), sep="\n", end="\n\n")
    for name in results:
        print(f"- {SYSTEMS[name].title}: {SYSTEMS[name].durable}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench-mount.sh")
    for option, default in [("--scale", 1), ("--rounds", 1), ("--limit", 600)]:
        parser.add_argument(option, type=int, default=default)
    parser.add_argument("systems", nargs="*", default=list(SYSTEMS))
    options = parser.parse_args()
    if not set(options.systems) <= set(SYSTEMS) or not 1 <= options.scale <= 250:
        parser.error(f"the systems are {', '.join(SYSTEMS)}, and the scale is 1 to 250")
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    results: dict[str, Times] = {name: {} for name in options.systems}
    sizes = ""
    for name in options.systems * options.rounds:
        print(f"--- {SYSTEMS[name].title}", file=sys.stderr)
        with tempfile.TemporaryDirectory(prefix="minfs-bench-") as directory, ExitStack() as running:
            site = Site(Path(directory), running, free_ports())
            SYSTEMS[name].start(site)
            # What the system before has left unflushed must not slow this one.
            os.sync()
            sizes = run_workloads(site, results[name], options.scale, options.limit) or sizes
    print(f"{sizes}; the median of {options.rounds}. With a rate above 1, MinFS is faster.\n")
    report(results)


main()
