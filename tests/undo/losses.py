"""Properties 7 and 8: what the history must lose."""

from office import MINUTE
from oracle import KEPT_SAVES, Violation, is_within, require
from reads import check_moment, versions_of
from wait import until
from world import BUCKET, FILES, TOP


def erase(world, path):
    """Property 7. Returns whether the erasure says that it is complete."""
    oracle, user = world.oracle, world.anybody()
    before, related, lasting = oracle.now.values(), oracle.related(path), oracle.lasting()
    has_history = any(state.value(path) in lasting for state in oracle.states)
    done = user.command.attempt("rm", "--forever", "-r", path)
    said = done.stderr.decode()
    is_elsewhere = any(not is_within(it, path) for _, it in related)
    is_explained = {0: True, 3: not has_history, 5: is_elsewhere and BUCKET in said.partition("is also in")[2]}.get(done.returncode)
    require(7, is_explained, f"the erasure of {path} has the exit code {done.returncode}: {said}")
    is_complete = done.returncode == 0
    secrets = oracle.erase(path, is_complete)
    world.record(f"erase {path}: exit code {done.returncode} {said}", user)
    rest = {it: value for it, value in before.items() if not is_within(it, path)}
    require(7, oracle.now.values() == rest, f"the erasure of {path} has left {oracle.now.values()}")
    require(7, not secrets & set(rest.values()), f"the erasure of {path} does not name a file that still has its content")
    # The last moment of each erased entry.
    touched = {(it, state.value(it)): state for state, it in sorted(related, key=lambda it: (it[0].at, it[1])) if state.has_moment}
    for state in sorted({*touched.values(), *(state for state in oracle.states if state.snapshot)}, key=lambda it: it.at):
        check_moment(world, state, 7)
    if is_complete:
        require(7, not versions_of(world, path), f"the log still lists versions of {path}")
        versions = user.s3.call("list_object_versions", BUCKET, Prefix=TOP.removeprefix(f"{BUCKET}/")).get("Versions", [])
        left = [it for it in versions if it["Size"] in secrets or is_within(f"{BUCKET}/{it['Key']}", path)]
        require(7, not left, f"S3 still lists {left}")
    return is_complete


def erase_anything(world):
    if paths := [path for path in world.oracle.paths() if is_within(path, TOP) and path != TOP]:
        erase(world, world.dice.choice(paths))


def erase_a_renamed_secret(world):
    """Nothing else holds it, so the erasure must succeed."""
    first, last = world.dice.choice([path for path in FILES if path not in world.tree] or [f"{TOP}/draft"]), f"{TOP}/secret"
    world.save(first, 2)
    world.snapshot()
    world.rename(first, last)
    if world.dice.random() < 0.5:
        world.delete(last)
    require(7, erase(world, last), f"the erasure of {last} has failed")


def keep_a_file_busy(world):
    """Makes versions that only a snapshot or a whole minute keeps."""
    path, user = world.dice.choice(FILES), world.anybody()
    for promise in [world.snapshot, world.whole_minute, world.pause]:
        world.save(path, 2)
        promise()
    world.save(path, KEPT_SAVES + 2, user, world.dice.choice([user.mount, user.s3]))


def write_at_two_speeds(world, saves):
    """Returns the two paths, and the most versions that each may keep after an hour."""
    user, began = world.anybody(), world.clock.now()
    paths = [f"{BUCKET}/slow", f"{BUCKET}/fast"]
    for path, times in zip(paths, [saves // 10, saves], strict=True):
        world.save(path, times, user, user.mount)
    whole_minutes = world.clock.now() // MINUTE - began // MINUTE
    return paths, KEPT_SAVES + 1 + whole_minutes


def let_an_hour_pass(world, paths, most):
    """Property 8. Upkeep goes through the history in order, so it has seen all earlier versions when these are thinned out."""

    def is_thinned():
        world.clock.serve(10 * MINUTE)
        return all(len(versions_of(world, path)) <= most for path in paths)

    with world.office.closed():
        try:
            until("thinning", is_thinned)
        except AssertionError as error:
            raise Violation(8, f"{[len(versions_of(world, path)) for path in paths]} versions stay, not {most}") from error
    world.record("an hour has passed")
