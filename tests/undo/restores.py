"""Properties 4, 5, 6 and 9: what a restore does."""

import shlex
import subprocess
import time

from oracle import FOLDER, is_within, ms_of, require
from reads import versions_of
from world import BUCKET, TOP


def restore(world, path, *options):
    """Property 6: runs a dry run and the restore. Returns the state before it, the exit code and the report."""
    user, before = world.anybody(), world.oracle.now
    foreseen_code, plan = user.command.answer("restore", "--dry-run", *options, path)
    require(6, world.copy() == before.tree, f"the dry run of {options} has changed {path}")
    code, report = user.command.answer("restore", *options, path)
    world.record(f"restore {shlex.join(options)} {path}: exit code {code}, {report.get('at') or report}", user, is_gradual=True)
    after = world.oracle.now
    keys = ["at", "brought_back", "reverted", "deleted", "skipped", "error"]
    require(6, (foreseen_code, *map(plan.get, keys)) == (code, *map(report.get, keys)), f"the dry run says {plan}, the restore {report}")
    planned = {it["path"]: it["action"] for it in plan.get("changes", []) if it["action"] != "skip"}
    for it in sorted(before.tree | after.tree | planned):
        if it not in before.tree or it not in after.tree:
            actions = ["bring back" if it in after.tree else "delete"] if before.value(it) != after.value(it) else []
        else:
            # A change of attributes is reverted, too.
            actions = ["revert"] if before.value(it) != after.value(it) else ["revert", None]
        is_in_deleted = it not in after.tree and any(is_within(it, top) for top in planned if planned[top] == "delete")
        require(6, planned.get(it) in actions or is_in_deleted, f"{it} is now {after.value(it)}, against the plan {planned}")
        is_near = is_within(it, path) or is_within(path, it) and it not in before.tree
        require(4, is_near or before.value(it) == after.value(it), f"the restore of {path} has changed {it}")
    return before, code, report


def reverse_at_times(world, before, report):
    """Property 6."""
    if before.values() == world.oracle.now.values():
        return
    require(6, report["reverse"], f"the restore prints no command that reverses it: {report}")
    if world.dice.random() < 0.5:
        user = world.anybody()
        code, answer = user.command.answer(*shlex.split(report["reverse"])[1:])
        world.record(report["reverse"], user, is_gradual=True)
        require(6, (code, world.oracle.now.values()) == (0, before.values()), f"the tree is not as before: {answer}")


def compare(world, number, top, before, code, expected, sources):
    """`expected` gives the values that a path may have. Only a thinned version in one of `sources` excuses a restore in part."""
    oracle = world.oracle
    paths = [path for path in oracle.paths() if is_within(path, top)]
    thinned = {path for path in paths for state in sources(path) if code and oracle.may_be_thinned(state, path)}
    require(number, code == 0 or code == 5 and thinned, f"the restore of {top} has the exit code {code}")
    for path in [path for path in paths if path not in thinned]:
        allowed = expected(path) | ({before.value(path)} if code else set())
        require(number, oracle.now.value(path) in allowed, f"{path} is {oracle.now.value(path)}, not one of {allowed}")


def earlier_state(world, since=0):
    """One that has the top folder."""
    states = [state for state in world.oracle.states[since:] if state.has_moment and TOP in state.tree.keys() - state.doubtful]
    return world.dice.choice(states or [None])


def interrupt(world, path, *options):
    """Kills a restore at a random point."""
    user, began = world.anybody(), time.monotonic()
    user.command.attempt("restore", "--dry-run", *options, path)
    patience = (time.monotonic() - began) * world.dice.uniform(1, 2)
    with user.command.start("restore", *options, path, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            process.wait(patience)
        except subprocess.TimeoutExpired:
            process.kill()
    # This change follows those that the restore has sent.
    user.command.run("touch", f"/barrier-{len(world.oracle.states)}")
    world.record(f"an interrupted restore {shlex.join(options)} {path}", user, is_gradual=True)


def to_a_moment(world):
    """Property 4, with --at."""
    dice, state = world.dice, earlier_state(world)
    top = dice.choice([TOP, dice.choice(sorted(path for path in state.tree.keys() - state.doubtful if is_within(path, TOP)))])
    mode = dice.choice([["--in-place", "--delete"], ["--in-place"], ["--missing"]])
    start = world.oracle.now
    if dice.random() < 0.3:
        interrupt(world, top, "--at", state.moment, *mode)
    before, code, report = restore(world, top, "--at", state.moment, *mode)

    def expected(path):
        now = start.value(path)
        if "--missing" in mode and now:
            return {now}
        return state.allowed(path) if "--delete" in mode else {value or now for value in state.allowed(path)}

    compare(world, 4, top, start, code, expected, lambda _: [state])
    reverse_at_times(world, before, report)


def by_default(world, top):
    """Property 4, without --at. Returns the state before the restore, and its report."""
    oracle, versions = world.oracle, versions_of(world, top)
    before, code, report = restore(world, top)
    if code == 3:
        others = {state.value(top) for state in oracle.states} & oracle.lasting() - {before.value(top)}
        # After a restore, the next one goes further back.
        is_restored = top in before.tree and any(it.is_gradual and it.value(top) for it in oracle.states[:-1])
        require(3, not others or is_restored or top in before.doubtful, f"{top} had {others}, but the restore says {report}")
        return before, report
    require(4, code == 0, f"the restore of {top} says {report}")
    states = oracle.around(ms_of(report["at"]))

    def expected(path):
        if path in report["deleted_earlier"] or report["from_other_moments"] and oracle.now.value(path) == FOLDER:
            return {oracle.now.value(path)} - {None}
        return set().union(*(state.allowed(report["from"] + path.removeprefix(top)) for state in states))

    compare(world, 4, top, before, code, expected, lambda _: [])
    if oracle.now.value(top) != FOLDER:
        picked = [it["size"] for it in versions if it.get("at") == report["at"]]
        require(1, oracle.now.value(top) in picked, f"the restore of {top} has picked {report['at']}, which the log does not list")
    return before, report


def without_a_moment(world):
    paths = [path for path in world.oracle.paths() if is_within(path, TOP) and world.oracle.now.value(path) != FOLDER]
    if paths:
        reverse_at_times(world, *by_default(world, world.dice.choice(paths)))


def after_quick_saves(world):
    """Property 3: each restore takes back one more save."""
    path = world.dice.choice(world.files() or [f"{TOP}/f"])
    world.save(path, 3)
    for state in world.oracle.states[-2:-4:-1]:
        by_default(world, path)
        require(3, world.oracle.now.value(path) == state.value(path), f"the restore of {path} has not brought back {state.value(path)}")


def after_a_deletion(world):
    """Property 5: any users delete a folder entry by entry, in any order and at any pace, perhaps in a trash."""
    dice = world.dice
    top = dice.choice([TOP, *world.folders()])
    while len(world.files(top)) < 3:
        world.save(f"{top}/{dice.choice('fgh')}")
    world.pause()
    whole, place = world.oracle.now, top
    if dice.random() < 0.3:
        place = f"{BUCKET}/trash/folder-{len(world.oracle.states)}"
        world.rename(top, place)
    while left := [path for path in world.tree if is_within(path, place)]:
        had_files = world.files(place)
        world.delete(dice.choice(sorted(set(left) - {place}) * 3 + [place]))
        if dice.random() < 0.5:
            world.pause()
    before, report = by_default(world, dice.choice([top, place]))
    if had_files and report.get("alternative"):
        # A folder that still had files comes back with only those, and with the command for the rest.
        user = world.anybody()
        user.command.run(*shlex.split(report["alternative"])[1:])
        world.record(report["alternative"], user, is_gradual=True)
    for path in [path for path in whole.tree if is_within(path, top) and whole.value(path) != FOLDER]:
        back = report.get("restored", top) + path.removeprefix(top)
        require(5, world.oracle.now.value(back) == whole.value(path), f"{back} is {world.oracle.now.value(back)}, not {whole.value(path)}")
    reverse_at_times(world, before, report)


def of_one_user(world):
    """Property 9. The user's last run of changes at each path is taken back, or the path is named as a conflict."""
    oracle, (user, other) = world.oracle, world.dice.sample(world.office.users, 2)
    # Both change one file, in either order.
    shared = world.dice.choice(world.files() or [f"{TOP}/f"])
    world.save(shared, user=other)
    since = earlier_state(world, oracle.after_erasure)
    for it in world.dice.sample([user, other], 2):
        world.save(shared, user=it)
    changes = {path: oracle.changes(path, since) for path in oracle.paths() if is_within(path, TOP)}
    folders = {path for path in changes if any(state.value(path) == FOLDER for state in oracle.states)}
    before, code, report = restore(world, TOP, "--at", since.moment, "--by", user.name)
    spared = {it["path"] for it in report["spared"]}
    conflicts = {it["path"]: it["why"] for it in report["spared"] if it["conflict"]}
    require(9, code == 5 or not conflicts, f"the restore leaves {conflicts}, with the exit code {code}")

    def source(path):
        found = before
        for state, name in reversed(changes[path]):
            if name != user.name:
                break
            found = state
        return found

    def expected(path):
        wanted, now = source(path).value(path), before.value(path)
        if path in folders:
            # A folder also stays, or comes back, for the files in it.
            return {wanted, FOLDER}
        is_shared = any(name != user.name for _, name in changes[path])
        require(9, path in spared or not is_shared, f"{other.name} has changed {path}, which the restore does not list")
        is_in_lost_folder = any(source(it) is before and it not in before.tree for it in folders if is_within(path, it))
        is_left = path in conflicts and (is_in_lost_folder or "outside" in conflicts[path])
        return {now} if is_left else {wanted}

    is_thinned = any("stand-ins" in str(it) or "thinned out" in str(it) for it in report["failed"])
    require(9, len(report["failed"]) == len(conflicts) + is_thinned, f"the restore has failed: {report['failed']}")
    for path in [path for path in changes if source(path) is before and path not in folders]:
        require(9, oracle.now.value(path) == before.value(path), f"{path} has changed, although {user.name} did not change it last")
    compare(world, 9, TOP, before, 5 * is_thinned, expected, lambda path: [source(path)])
    reverse_at_times(world, before, report)
