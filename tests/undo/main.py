"""Tests the nine properties of undo, which CONTRIBUTING.md lists, against an oracle.

Two users work through the command, a mount, S3 and the console. Each seed starts its own `minfs server` from MINFS_BIN_DIR,
or the debug build. It needs root, FUSE, a C compiler, and the modules of `scripts/setup.sh s3`.

    office.py   the server, its clock and the users      reads.py      properties 1 to 3
    oracle.py   the copies of the tree                   restores.py   properties 4, 5, 6 and 9
    world.py    the operations that change files         losses.py     properties 7 and 8
"""

import argparse
import contextlib
import sys
from functools import partial
from pathlib import Path

sys.path.append(str(Path.home() / ".cache/minfs/s3"))
sys.path += [str(Path(__file__).resolve().parents[1] / name) for name in ["support", "crossings"]]

import losses  # noqa: E402
import restores  # noqa: E402
from functions import all_pass  # noqa: E402
from office import MINUTE, Office  # noqa: E402
from oracle import Violation  # noqa: E402
from reads import check_history  # noqa: E402
from world import World  # noqa: E402

# Each bug, and the properties that it breaks.
PLANTED = {
    "timeline-ends-at-rename": [1],
    "thin-snapshots": [2, 7],
    "thin-whole-minutes": [2, 7],
    "thin-in-first-hour": [1, 2, 3],
    "drop-quick-save": [1, 2, 3],
    "pause-ends-deletion": [5],
    "erasure-spares-former-names": [7],
    "never-thin": [8],
    "by-reverts-others": [9],
}

MISTAKES = [
    restores.to_a_moment,
    restores.to_a_moment,
    restores.without_a_moment,
    restores.after_quick_saves,
    restores.after_a_deletion,
    restores.of_one_user,
    losses.erase_anything,
    losses.erase_a_renamed_secret,
]


def story(world, rounds, saves):
    """Each round has each kind of mistake. Half of them happen before the history is thinned out."""
    mistakes = world.dice.sample(MISTAKES * rounds, len(MISTAKES) * rounds)

    def work(part):
        for mistake in part:
            for _ in range(3):
                world.change()
            mistake(world)

    def serve(minutes):
        with world.office.closed():
            world.clock.serve(minutes * MINUTE)

    for _ in range(8):
        world.change()
    losses.keep_a_file_busy(world)
    # The leader notes the age of the history every ten minutes.
    serve(11)
    work(mistakes[::2])
    serve(30)
    # Versioning keeps every save.
    if not world.has_versioning:
        speeds = losses.write_at_two_speeds(world, saves)
        check_history(world, 4 * rounds)
        losses.let_an_hour_pass(world, *speeds)
    check_history(world, 4 * rounds)
    work(mistakes[1::2])
    check_history(world, 4 * rounds)


def run(seed, rounds, saves, bug=""):
    with contextlib.closing(Office(bug)) as office:
        office.open()
        world = World(office, seed)
        try:
            story(world, rounds, saves)
        except Exception as error:
            steps = [state for state in world.oracle.states if state.has_moment]
            error.add_note("\n".join(f"{state.moment} {state.user or '':4} {state.what}" for state in steps))
            raise
        return f"{len(world.oracle.states)} states"


def find(bug, seeds, *size):
    for seed in seeds:
        try:
            run(seed, *size, bug)
        except Violation as violation:
            if violation.number not in PLANTED[bug]:
                raise
            return f"seed {seed}, {violation}"
    raise AssertionError(f"no seed finds {bug}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1, help="the first one")
    parser.add_argument("--seeds", type=int, default=1, help="how many")
    parser.add_argument("--rounds", type=int, default=1, help="how often each kind of mistake happens")
    parser.add_argument("--saves", type=int, default=340, help="of the fastest file; from 340 to 1,000")
    parser.add_argument("--planted", nargs="*", choices=PLANTED, help="find these bugs, or all; needs the feature planted-bugs")
    arguments = parser.parse_args()
    seeds, size = range(arguments.seed, arguments.seed + arguments.seeds), (arguments.rounds, arguments.saves)
    # The name of each test is the arguments that repeat it.
    tests = {f"--seed {seed} --rounds {size[0]} --saves {size[1]}": partial(run, seed, *size) for seed in seeds}
    if arguments.planted is not None:
        tests = {f"--planted {bug}": partial(find, bug, seeds, *size) for bug in arguments.planted or PLANTED}
    sys.exit(0 if all_pass(tests) else 1)


if __name__ == "__main__":
    main()
