"""Properties 1 to 3: what the history lists and returns."""

import errno
import html
import re
from pathlib import Path
from posixpath import basename, dirname

from oracle import FOLDER, content_of, ms_of, require
from world import BUCKET

STAND_IN = "stand-in"


def value_of(row):
    return FOLDER if row["type"] == "directory" else row["size"]


def read_in_mount(world, moment, path):
    """The size of the save that `.past` returns."""
    try:
        content = Path(f"{world.office.view}/.past/{moment}{path}").read_bytes()
    except OSError as error:
        return {errno.ENODATA: STAND_IN, errno.ENOENT: None}[error.errno]
    require(2, content == content_of(len(content)), f"{path} has bytes at {moment} that nobody has saved")
    return len(content)


def check_moment(world, state, number=2):
    """Property 2. After an erasure, a difference violates property 7."""
    moment, command = state.moment, world.office.command
    rows = command.json("ls", "-R", "--at", moment, BUCKET)["entries"]
    listed = {row["path"]: STAND_IN if "stand_in" in row else value_of(row) for row in rows}
    for path in listed | state.tree:
        value = listed.get(path)
        is_right = world.oracle.may_be_thinned(state, path) if value == STAND_IN else value in state.allowed(path)
        require(number, is_right, f"{path} at {moment} ({state.what}) is {value}, not one of {state.allowed(path)}")
    files = sorted(path for path in listed | state.tree if FOLDER not in (listed.get(path), state.value(path)))
    for path in [path for path in files if world.dice.random() < 0.25 or listed.get(path) in (None, STAND_IN)]:
        read = read_in_mount(world, moment, path)
        require(number, read == listed.get(path), f"{path} at {moment} is {read} in .past, but {listed.get(path)} in the listing")
        if read == STAND_IN:
            require(2, command.attempt("cat", "--at", moment, path).returncode == 5, f"cat returns a stand-in for {path} at {moment}")


def versions_of(world, path):
    """Oldest first."""
    code, log = world.office.command.answer("log", path)
    assert code in (0, 3), log
    return log.get("versions", [])


def check_timeline(world, path, lasting):
    """Properties 1 and 3. Returns the versions that `log` lists."""
    oracle, versions = world.oracle, versions_of(world, path)
    own = [it for it in versions if "former_path" not in it]
    missing = {state.value(path) for state in oracle.states} & lasting - set(map(value_of, own))
    require(3, not missing, f"the log of {path} lacks the saves {sorted(missing)}")
    missing = world.tree[path].timeline & lasting - set(map(value_of, versions)) if path in world.tree else set()
    require(1, not missing, f"the log of {path} lacks the saves {sorted(missing)} from before a rename")
    spans = [(ms_of(it["since"]), ms_of(it["until"]) if "until" in it else world.clock.now(), value_of(it)) for it in own]
    for state in [state for state in oracle.states if state.has_moment]:
        listed = {value for since, until, value in spans if since <= state.at < until} or {None}
        is_right = listed <= state.allowed(path) or oracle.may_be_thinned(state, path)
        require(1, is_right, f"the log of {path} has {listed} at {state.moment} ({state.what}), not {state.value(path)}")
    ended = [it for it in versions if "at" in it and it["type"] == "file"]
    for number, version in enumerate(world.dice.sample(ended, min(len(ended), 4))):
        then, size = version.get("former_path", path), version["size"]
        if then is None:
            # No path leads to it, but the console offers it.
            require(7, size in oracle.doubtful, f"the log of {path} does not know the path of {version}")
            continue
        read = read_in_mount(world, version["at"], then)
        # A stand-in also covers the time before its folder came to this path.
        is_stand_in = ms_of(version["since"]) > ms_of(version["at"])
        require(1, read == (STAND_IN if is_stand_in else size), f"the log of {path} lists {version}, but .past has {read}")
        if number == 0 and not is_stand_in:
            read = world.office.command.attempt("cat", "--at", version["at"], then)
            require(1, read.stdout == content_of(size), f"the log of {path} lists {version}, but cat says {read.stderr}")
    return versions


def check_console(world, path, versions):
    """Property 1: the page of a file offers the newest versions of the log."""
    console = world.anybody().console
    page = console.send("GET", "files", params={"path": path}).text
    links = re.findall(r'<p><a href="files(\?.*?)"', page.partition('class="versions"')[2])
    listed = {it["size"] for it in versions} - {0}
    offered = [len(console.send("GET", f"download{html.unescape(link)}").content) for link in links]
    is_right = set(offered) - {0} <= listed if "lists the older ones" in page else set(offered) - {0} == listed
    require(1, is_right, f"the console offers {offered} for {path}, but the log lists {sorted(listed)}")


def check_deleted(world, folder, timelines):
    """Property 1: `ls --deleted` agrees with the log, and the console with the oracle."""
    rows = world.office.command.json("ls", "--deleted", folder)["deleted"]
    listed = {row["name"]: value_of(row) for row in rows}
    for path, versions in timelines.items():
        if dirname(path) == folder and (own := [it for it in versions if "former_path" not in it]):
            expected = value_of(own[-1]) if own[-1].get("ended_by") == "deleted" else None
            require(1, listed.get(basename(path)) == expected, f"ls --deleted {folder} lists {listed}, but the log ends with {own[-1]}")
    state = world.dice.choice([state for state in world.oracle.states if state.has_moment and folder in state.tree.keys() - state.doubtful])
    page = world.anybody().console.send("GET", "files", params={"path": folder, "at": state.moment}).text
    shown = {f"{folder}/{name}" for name in re.findall(r'<tr class="deleted".*?<bdi>(.*?)</bdi>', page, re.S)}
    gone = {path for path in state.tree.keys() - world.tree.keys() if dirname(path) == folder}
    wrong = [path for path in (shown ^ gone) - state.doubtful if not world.oracle.may_be_thinned(state, path)]
    require(1, not wrong, f"the console is wrong about the deletion of {wrong} since {state.moment}")


def check_history(world, most):
    """Reads the snapshots, the whole minutes, and up to `most` other moments and paths."""
    oracle, dice = world.oracle, world.dice
    states = [state for state in oracle.states if state.has_moment]
    promised = [state for state in states if state.snapshot or state.at % 60_000 == 0]
    for state in promised + dice.sample(states, min(most, len(states))):
        check_moment(world, state)
    paths, lasting = oracle.paths(), oracle.lasting()
    paths = sorted({*world.files(BUCKET), *dice.sample(paths, min(most, len(paths)))})
    timelines = {path: check_timeline(world, path, lasting) for path in paths}
    for path in dice.sample(world.files(), min(2, len(world.files()))):
        check_console(world, path, timelines[path])
    for folder in world.folders():
        check_deleted(world, folder, timelines)
