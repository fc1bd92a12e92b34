#!/usr/bin/env python3
"""Generates the reference pages of the manual, and checks the manual.

  scripts/docs.py generate --bin target/debug    rewrites commands.md, settings.md and metrics.md in docs/reference
  scripts/docs.py check --bin target/debug       fails if one is stale, a link is broken, or the quick start does not work
  scripts/docs.py check --only links             needs no programs

The servers for the metrics and the quick start run in a network namespace of their own, so they disturb no other server.
That needs `unshare`, and either root or unprivileged user namespaces.
"""

import argparse
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from manual import commands, links, metrics, quick_start, sandbox, settings
from manual.pages import ROOT, Problem, compare, write

# What makes the generated part of each reference page, given the directory of the programs.
GENERATORS: dict[str, Callable[[Path], str]] = {
    "commands": commands.generate,
    "settings": lambda _: settings.generate(),
    "metrics": metrics.generate,
}
CHECKS: dict[str, Callable[[Path], None]] = {"links": lambda _: links.check(), "quick-start": quick_start.check}
WITH_SERVERS = {"metrics", "quick-start"}
WITH_PROGRAMS = WITH_SERVERS | {"commands"}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("action", choices=["generate", "check"])
    parser.add_argument("--bin", type=Path, default=ROOT / "target/debug", metavar="DIR", help="has the three programs")
    parser.add_argument("--only", action="append", choices=[*GENERATORS, *CHECKS], help="only this part; may be repeated")
    parser.add_argument(sandbox.INSIDE, dest="isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    possible = [*GENERATORS, *CHECKS] if arguments.action == "check" else [*GENERATORS]
    arguments.only = arguments.only or possible
    for part in arguments.only:
        if part not in possible:
            parser.error(f"{part} cannot be generated")
    if WITH_PROGRAMS.intersection(arguments.only):
        for program in commands.PROGRAMS:
            if not (arguments.bin / program).is_file():
                parser.error(f"there is no {arguments.bin / program}: build it, or name its directory with --bin")
    return arguments


def run_part(part: str, action: str, programs: Path) -> bool:
    """Generates or checks one part, and prints the result."""
    try:
        if part in CHECKS:
            CHECKS[part](programs.resolve())
        elif action == "generate":
            write(part, GENERATORS[part](programs.resolve()))
        else:
            compare(part, GENERATORS[part](programs.resolve()), f"scripts/docs.py generate --bin {programs}")
    except Problem as problem:
        sys.stderr.write(f"docs.py: {part}: FAILED\n{problem}\n")
        return False
    sys.stdout.write(f"docs.py: {part}: ok\n")
    return True


def main() -> int:
    arguments = parse_arguments()
    if WITH_SERVERS.intersection(arguments.only) and not arguments.isolated:
        sandbox.restart_isolated()
    # The parts mostly wait for servers, so they run at the same time. The servers end before the pool waits for its threads.
    with ThreadPoolExecutor(len(arguments.only)) as pool, sandbox.supervised(arguments.isolated):
        results = list(pool.map(lambda part: run_part(part, arguments.action, arguments.bin), arguments.only))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
