"""Sends operations through S3, the command, a mount and the console, and compares each step with a model.

It starts `minfs server` from MINFS_BIN_DIR, or the debug build. It needs root, FUSE, and the modules of `scripts/setup.sh s3`.

    table.py      what each operation does with each attribute      walk.py     takes each cell through each door
    model.py      files, folders, and who may read them             chance.py   random runs; add an operation here
    world.py      one step                                          checks.py   what follows each step; add a check here
    doors.py      the server and its doors                          files.py, buckets.py, restores.py: the operations
"""

import argparse
import sys
from functools import partial
from pathlib import Path

sys.path.append(str(Path.home() / ".cache/minfs/s3"))
sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))

import chance  # noqa: E402
from doors import Site  # noqa: E402
from functions import all_pass  # noqa: E402
from walk import SHORT, WALKS  # noqa: E402
from world import World  # noqa: E402


def compare(new_world, run, *arguments):
    world = new_world()
    features = ", ".join(world.features) or "no features"
    try:
        run(world, *arguments)
        world.check(everything=True)
    except Exception as error:
        error.add_note("\n".join([features, *(f"{number:4} {step}" for number, step in enumerate(world.steps, 1))]))
        raise
    world.end()
    return f"{len(world.steps)} steps with {features}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--walks", nargs="*", choices=WALKS, default=SHORT, help="without a name: none")
    parser.add_argument("--seed", type=int, default=4, help="the first one")
    parser.add_argument("--seeds", type=int, default=1, help="how many")
    parser.add_argument("--operations", type=int, default=10, help="for each seed")
    parser.add_argument("--encrypted", action="store_true", help="the server has an encrypted disk, and requires that")
    arguments = parser.parse_args()
    site = Site(arguments.encrypted)
    # The name of each test is the arguments that repeat it.
    tests = {}
    for name in arguments.walks:
        walk, features = WALKS[name]
        tests[f"--walks {name} --seeds 0"] = partial(compare, partial(World, site, f"walk-{name}", features), walk)
    for seed in range(arguments.seed, arguments.seed + arguments.seeds):
        again = f"--walks --seed {seed} --seeds 1 --operations {arguments.operations}"
        tests[again] = partial(compare, partial(chance.world_of, site, seed), chance.run, arguments.operations)
    if not all_pass(tests):
        print("--- the end of the server's log", *site.log().splitlines()[-15:], sep="\n")
        sys.exit(1)


if __name__ == "__main__":
    main()
