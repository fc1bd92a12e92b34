"""Sends operations through S3, the command, a mount and the console, and compares each step with a model.

It starts `minfs server` from MINFS_BIN_DIR, or the debug build. It needs root, FUSE, and the modules of `scripts/setup.sh s3`.

    table.py      what each operation does with each attribute      walk.py     takes each cell through each door
    model.py      files, folders, and who may read them             chance.py   random runs; add an operation here
    world.py      one step                                          checks.py   what follows each step; add a check here
    doors.py      the server and its doors                          files.py, buckets.py, restores.py: the operations
"""

import argparse
import sys
import time
import traceback
from pathlib import Path

sys.path.append(str(Path.home() / ".cache/minfs/s3"))

import chance  # noqa: E402
from doors import Site  # noqa: E402
from walk import SHORT, WALKS  # noqa: E402
from world import World  # noqa: E402


def passes(world, again, run, *arguments):
    """`again`: the arguments that repeat it."""
    began, title = time.monotonic(), f"{world.name} ({', '.join(world.features) or 'no features'})"
    try:
        run(world, *arguments)
        world.check(everything=True)
    except Exception:
        print(f"FAILED {title}", *(f"{number:4} {step}" for number, step in enumerate(world.steps, 1)), sep="\n")
        print(f"{traceback.format_exc()}To repeat it: python3 tests/crossings/main.py {again}\n", flush=True)
        return False
    world.end()
    print(f"ok {title}: {len(world.steps)} steps in {time.monotonic() - began:.1f} s", flush=True)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--walks", nargs="*", choices=WALKS, default=SHORT, help="without a name: none")
    parser.add_argument("--seed", type=int, default=4, help="the first one")
    parser.add_argument("--seeds", type=int, default=1, help="how many")
    parser.add_argument("--operations", type=int, default=10, help="for each seed")
    parser.add_argument("--encrypted", action="store_true", help="the server has an encrypted disk, and requires that")
    arguments = parser.parse_args()
    site, results = Site(arguments.encrypted), []
    for name in arguments.walks:
        walk, features = WALKS[name]
        results.append(passes(World(site, f"walk-{name}", features), f"--walks {name} --seeds 0", walk))
    for seed in range(arguments.seed, arguments.seed + arguments.seeds):
        again = f"--walks --seed {seed} --seeds 1 --operations {arguments.operations}"
        results.append(passes(chance.world_of(site, seed), again, chance.run, arguments.operations))
    print(f"{results.count(True)} of {len(results)} passed")
    if not all(results):
        print("--- the end of the server's log", *site.log().splitlines()[-15:], sep="\n")
        sys.exit(1)


if __name__ == "__main__":
    main()
