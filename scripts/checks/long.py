#!/usr/bin/env python3
"""Runs the long tests: each ignored test, and each proof of the manual that `scripts/test.sh --all` leaves out.

The servers are the release build, or the programs in MINFS_BIN_DIR. The code of the tests is the debug build.
MINFS_FORMER_PROGRAMS may name the programs of the last release; otherwise the parts `upgrade` and `year` build them.
"""

import argparse
import os
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from tally import NEEDS_TOOL, Tally

CARGO_TEST = "cargo test --locked --workspace"


@dataclass
class Step:
    command: str
    # Parts of the names of Rust tests. The step fails unless it runs a test for each.
    tests: str = ""
    # Whether it runs the ignored tests of these names.
    ignored: bool = True


class Part:
    def __init__(self, about: str, *steps: Step, tools: str = "build", root: bool = False) -> None:
        """`tools` are arguments of scripts/setup.sh."""
        self.about, self.steps, self.tools, self.root = about, steps, tools, root


def ignored(target: str, tests: str) -> Step:
    return Step(f"{CARGO_TEST} {target} -- --ignored --nocapture --test-threads 1 {tests}", tests)


def larger(size: str, target: str, tests: str) -> Step:
    """Tests of the plain run, with a variable that makes them larger."""
    return Step(f"{size} {CARGO_TEST} {target} -- --nocapture {tests}", tests, ignored=False)


def all_parts(full: bool) -> dict[str, Part]:
    def size(usual: int, cited: int) -> int:
        return cited if full else usual

    def mount(about: str, suites: str, scale: int, tools: str, test: str = "mount::suites") -> Part:
        step = Step(f"scripts/mount-suites.sh --scale {size(scale, 1)} {suites}", test)
        return Part(about, step, tools=f"fuse {tools}", root=True)

    def install(about: str, way: str, tools: str) -> Part:
        return Part(about, Step(f"scripts/test-install.sh {way}"), tools=tools, root=True)

    cluster, units = "--test cluster", "--lib --release" if full else "--lib"
    year = "python3 -B -u tests/year/main.py"
    has_former = bool(os.environ.get("MINFS_FORMER_PROGRAMS"))
    return {
        "upgrade": Part(
            "rolling upgrades from the last release, which it builds",
            ignored(cluster, "upgrade::") if has_former else Step("scripts/upgrade.sh", "upgrade::"),
            tools="s3",
        ),
        "year": Part(
            "a year of a site on machines with systemd: from the last release to a cluster, bad days, and a restore",
            Step(year if has_former else f"scripts/upgrade.sh -- {year}"),
            tools="package fuse s3 grpc", root=True,
        ),
        "faults": Part(
            "linearizability under random faults, restores, failing disks",
            Step(f"scripts/faults.sh --seconds {size(90, 600)}", "histories_are_linearizable"),
            Step(f"scripts/faults.sh --only lease --seconds {size(30, 120)}", "histories_are_linearizable"),
            tools="network",
        ),
        "hardware": Part(
            "all kinds of transfers over 2, 10 and 100 Mbit/s; failovers on slow disks",
            ignored(cluster, "hardware::slow_links"),
            ignored("--test faults", "slow_disks::"),
            tools="fuse network",
            root=True,
        ),
        "office": Part(
            "three colleagues; undo after LibreOffice and vim; smbtorture and a large listing through Samba, beside ext4",
            ignored(cluster, "hardware::colleagues_with_samba hardware::office_programs"),
            tools="fuse network ext4 office browser",
            root=True,
        ),
        "second-site": Part(
            "a follower through random kills and cuts, also at 10 Mbit/s; its lag; PostgreSQL from each step",
            ignored(cluster, "hardware::second_site"),
            tools="fuse network workloads",
            root=True,
        ),
        "disks": Part(
            "a server with several loop devices; more seeds for the simulation of erasure coding, and faults while it codes",
            ignored(cluster, "hardware::several_disks"),
            ignored("--lib", "the_simulation_of_coding_finds"),
            larger(f"MINFS_SIMULATED_SEEDS={size(300, 3000)}", "--lib", "each_gets_the_wanted_form"),
            Step(f"scripts/faults.sh --only 'data disks' --seconds {size(90, 1800)}", "data_disks"),
            tools="fuse network",
            root=True,
        ),
        "copiers": Part(
            "drains, rebalancing, erasure coding, the scrub and restores, with wrong replicas and links that flip bits",
            ignored(cluster, "integrity::copiers::"),
            tools="fuse s3",
        ),
        "disk-states": Part(
            "each state of a disk, crossed with a start, serving and each command, with and without coding and encryption",
            ignored(cluster, "hardware::all_states_of_disks"),
            tools="fuse network",
            root=True,
        ),
        "encryption": Part(
            "encrypted loop devices: conversion, rotation, power cuts and the cluster's rule; all doors on one",
            ignored(cluster, "hardware::encryption"),
            larger(f"MINFS_CROSSINGS='--encrypted --seeds {size(5, 100)} --operations 60'", cluster, "crossings::"),
            tools="fuse s3 network strace",
            root=True,
        ),
        "mount-histories": Part(
            "two mounts and S3, while mounts and servers are killed; a slow link; absent DataServers",
            Step(f"scripts/faults.sh --only mounts --seconds {size(60, 1800)}", "mount::histories mount::outages"),
            tools="fuse s3 network",
        ),
        "mount-coherence": Part(
            "files that are open in two mounts: random calls against a local disk, readers beside writers, races",
            larger(f"MINFS_MOUNT_ROUNDS={size(100, 2000)} MINFS_MOUNT_SECONDS={size(20, 300)}", cluster, "mount::coherence"),
            ignored(cluster, "mount::the_conditions_of_a_call_hold_in_a_race"),
            tools="fuse",
        ),
        "mount-counts": Part(
            "the Raft log entries and kernel requests that everyday work in a mount costs, with the release build; it needs an idle machine",
            ignored(cluster, "mount::everyday_work_takes_few_log_entries"),
            tools="fuse",
        ),
        "mount-power": mount("power losses under a mount", "power", 4, "ext4", "mount::power_loss"),
        "pjdfstest": mount("the rules of POSIX", "pjdfstest", 1, "pjdfstest"),
        "fsx": mount("random reads and writes, also while servers are killed", "fsx kills", 50, "exercisers"),
        "mount-programs": mount(
            "fio, stress-ng, SQLite, git, cargo, rsync, PostgreSQL; the memory of a mount",
            "fio stress_ng sqlite git cargo rsync postgres memory", 20, "workloads",
        ),
        "console": Part(
            "all tests of the console, also with a large folder and a large file",
            Step("scripts/test-console.sh"),
            Step(f"MINFS_SCALE={size(10, 1)} scripts/test-console.sh large"),
            tools="browser fuse",
        ),
        "costly-requests": Part(
            "latency beside the largest requests; it needs an idle machine",
            ignored(cluster, "the_puts_of_another_user_stay_fast"),
        ),
        "scale": Part(
            "many clients and mounts, the drill of a backup with many files, and new MetaServers for all",
            ignored(cluster, "ten_thousand_silent three_nodes_become_five every_node_is_replaced"),
            larger(f"MINFS_MOUNTS={size(200, 1000)}", cluster, "mount::crowd"),
            Step(f"MINFS_DRILL_FILES={size(5000, 100_000)} " + ignored(cluster, "backups::drill").command, "backups::drill"),
        ),
        "random": Part(
            "more seeds: S3 against moto, sync against rsync, the simulation of leases",
            larger(f"MINFS_DIFFERENTIAL='--seed 1000 --sequences {size(20, 500)}'", cluster, "s3_differential"),
            larger(f"MINFS_RSYNC_SEEDS=100..{size(140, 600)}", cluster, "against_rsync"),
            larger(f"MINFS_SEEDS={size(1000, 20_000)}", units, "simulation::"),
            tools="s3 rsync",
        ),
        "reports-model": Part(
            "more seeds for the simulation of block reports, repair and garbage collection",
            larger(f"MINFS_SIMULATED_SEEDS={size(1000, 10000)}", "--lib", "plans_are_those_of_a_full_pass"),
        ),
        "backup-model": Part(
            "more seeds for the model of a place of backups",
            larger(f"MINFS_SEEDS={size(300, 3000)}", "--lib", "the_newest_sound_backup"),
        ),
        "crossings": Part(
            "random operations through S3, the command, a mount and the console, against a model",
            larger(f"MINFS_CROSSINGS='--walks locked-files folders buckets --seeds {size(30, 500)} --operations 60'", cluster, "crossings::"),
            tools="fuse s3", root=True,
        ),
        "undo": Part(
            "the nine properties of undo against an oracle: two users, all doors, and hours of a clock that the test sets",
            larger(f"MINFS_UNDO='--seeds {size(20, 300)} --rounds 2'", cluster, "undo_model::"),
            larger("MINFS_UNDO='--saves 1000'", cluster, "undo_model::"),
            tools="fuse s3", root=True,
        ),
        "events": Part(
            "random changes through all doors, while gateways and servers are killed and the webhook fails",
            Step(f"MINFS_EVENT_SEEDS={size(4, 40)} " + ignored(cluster, "integrations::events").command, "integrations::events"),
            tools="fuse s3", root=True,
        ),
        "import": Part(
            "leaving a real MinIO: random histories, kills, users and the application; an import from SeaweedFS",
            Step("unshare --net sh -c 'ip link set lo up && python3 tests/integrations/leaving_minio.py'"),
            ignored(cluster, "integrations::imports"),
            tools="s3 fuse network minio seaweedfs", root=True,
        ),
        "limits": Part(
            "the limits of the manual, at their values and beyond; the bytes that mounts fetch",
            ignored(cluster, "integrations::limits integrations::waste_of_mounts"),
            tools="s3 fuse network", root=True,
        ),
        "volumes": Part("the CSI driver without Kubernetes", ignored(cluster, "integrations::volumes"), tools="s3 fuse network", root=True),
        "round-trips": Part(
            "the round trips and bytes of `git status` and of shuffled reads in a distant mount, with the release build",
            Step("scripts/bench-latency.sh --only 'git status|of 2000'"), tools="fuse network", root=True,
        ),
        "keycloak": Part(
            "single sign-on with Keycloak and Chromium",
            Step("python3 tests/integrations/keycloak.py"), tools="browser s3 keycloak",
        ),
        "measurements": Part(
            "the unit tests that limit the cost of packs and of the state hash; only --full optimizes them",
            ignored(units, "packs_beside_files"),
            ignored(units, "benchmark_the_state_hash"),
        ),
        "golden": Part(
            "writes the golden data into a temporary directory, and starts from them",
            Step("scripts/checks/golden-anew.sh", "write_golden_data"),
            root=True,
        ),
        "install-release": install("the files of a release, the quick start from its archive, and actionlint", "release", "release"),
        "install-package": install("the Debian package", "package", "package"),
        "install-image": install("the container image and the compose files", "image", "image compose"),
        "install-helm": install("the Helm chart under a real kubelet", "helm", "helm kubelet s3"),
        "install-csi": install("volumes under a real kubelet, and csi-sanity", "csi", "helm csi kubelet fuse"),
        "install-cargo": Part("cargo install --locked; a release build", Step("python3 -u tests/install/cargo.py"), root=True),
        "s3-clients": Part("the S3 clients of the manual; it builds two", Step("scripts/s3-compatibility.sh"), tools="s3-clients"),
        "planted-bugs": Part(
            "the fault suite and the model of undo must find known bugs; it builds debug servers that have them",
            larger(
                "MINFS_BIN_DIR=", "--features minfs/planted-bugs --test faults --test power_loss",
                "planted_bugs_are_caught the_test_detects_a_node",
            ),
            larger("MINFS_BIN_DIR= MINFS_UNDO='--planted --seeds 5'", f"--features minfs/planted-bugs {cluster}", "undo_model::"),
            tools="network fuse s3", root=True,
        ),
        "fuzz": Part("all fuzz targets, which it builds", Step(f"scripts/checks/fuzz.sh --seconds {size(5, 60)}")),
    }


def check(parts: dict[str, Part], programs: list[str]) -> None:
    """Ends with an error if one of these test programs has an ignored test that no part runs."""
    words = [word for part in parts.values() for step in part.steps if step.ignored for word in step.tests.split()]
    listed = "".join(subprocess.check_output([path, "--list", "--ignored", "--format=terse"], text=True) for path in programs)
    tests = [line.removesuffix(": test") for line in listed.splitlines() if not NEEDS_TOOL.search(line)]
    if orphans := [test for test in tests if not any(word in test for word in words)]:
        sys.exit(f"no part of scripts/checks/long.py runs these ignored tests: {', '.join(orphans)}")


def passes(step: Step, tally: Tally) -> bool:
    print(f"+ {step.command}", flush=True)
    before = len(tally.ran)
    if tally.run(["bash", "-c", step.command]) != 0:
        return False
    if missing := [word for word in step.tests.split() if not any(word in test for test in tally.ran[before:])]:
        print(f"no test has run for: {', '.join(missing)}")
    return not missing


def result_of(name: str, part: Part, tally: Tally) -> str:
    if part.root and os.geteuid() != 0:
        tally.skip(name, "it needs root")
    elif tally.run(["scripts/setup.sh", *part.tools.split()]) != 0:
        tally.skip(name, f"a tool is missing (scripts/setup.sh {part.tools})")
    else:
        skips = tally.skips()
        if False in [passes(step, tally) for step in part.steps]:
            return "FAILED"
        return "passed" if tally.skips() == skips else "partly SKIPPED"
    return "FAILED" if "CI" in os.environ else "SKIPPED"


def run(parts: dict[str, Part]) -> bool:
    tally, rows = Tally(), []
    if not (programs := os.environ.get("MINFS_BIN_DIR")):
        if tally.run(["cargo", "build", "--release", "--locked"]) != 0:
            return False
        programs = f"{os.environ.get('CARGO_TARGET_DIR', 'target')}/release"
    if not Path(programs, "minfs").is_file():
        sys.exit(f"there is no {programs}/minfs")
    os.environ["MINFS_BIN_DIR"] = os.path.abspath(programs)
    for name, part in parts.items():
        print(f"\n=== {name}: {part.about}", flush=True)
        began = time.monotonic()
        result = result_of(name, part, tally)
        rows.append(f"{name:16} {time.monotonic() - began:5.0f} s  {result}")
        print(f"=== {rows[-1]}")
    print("", *rows, sep="\n")
    passed = not any(row.endswith("FAILED") for row in rows)
    tally.report(passed)
    return passed


def main() -> None:
    parser = argparse.ArgumentParser("scripts/test.sh --long", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help="without one, all parts run")
    parser.add_argument("--list", action="store_true", help="list the parts")
    parser.add_argument("--full", action="store_true", help="use the sizes that the manual cites; this takes hours")
    parser.add_argument("--check", nargs="+", help=argparse.SUPPRESS)
    arguments = parser.parse_intermixed_args()
    parts = all_parts(arguments.full)
    if unknown := [name for name in arguments.parts if name not in parts]:
        parser.error(f"there is no part {unknown[0]}; the parts are: {' '.join(parts)}")
    if arguments.list:
        print(*(f"{name:16} {part.about}" for name, part in parts.items()), sep="\n")
    elif arguments.check:
        check(parts, arguments.check)
    elif not run({name: parts[name] for name in arguments.parts or parts}):
        sys.exit(1)


if __name__ == "__main__":
    main()
