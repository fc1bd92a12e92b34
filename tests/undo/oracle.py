"""A copy of the whole tree after each operation, and what the history may have lost of those copies.

Each save has a size of its own, which stands for its content. The *value* of a path is that size, `FOLDER` or `None`.
"""

import functools
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import pairwise
from posixpath import basename, dirname

FOLDER = "folder"
HOUR = 3_600_000
KEPT_SAVES = 32


class Violation(AssertionError):
    def __init__(self, number, text):
        super().__init__(f"property {number}: {text}")
        self.number = number


def require(number, holds, text):
    if not holds:
        raise Violation(number, text)


def is_within(path, top):
    return f"{path}/".startswith(f"{top}/")


def content_of(size):
    return (f"{size} ".encode() * size)[:size]


def ms_of(text):
    return round(datetime.fromisoformat(text[:23] + "Z").timestamp() * 1000)


@dataclass(frozen=True)
class Entry:
    value: int | str
    inode: int
    # The saves that the timeline of this file must reach, and those that its erasure must reach. A rename that replaces a
    # file leaves the timeline with the name, but an erasure follows both names.
    timeline: frozenset = field(default=frozenset(), compare=False)
    origins: frozenset = field(default=frozenset(), compare=False)


@dataclass(eq=False)
class State:
    what: str
    user: str | None
    at: int
    tree: dict[str, Entry]
    # A mount queues its changes. So nobody knows the moment of a save that another one follows at once.
    has_moment: bool = True
    # Whether the operation took several changes.
    is_gradual: bool = False
    snapshot: str | None = None
    # The paths that an erasure may have taken, and those of them that it must have taken.
    doubtful: set[str] = field(default_factory=set)
    erased: set[str] = field(default_factory=set)

    @property
    def moment(self):
        return self.snapshot or datetime.fromtimestamp(self.at / 1000, UTC).isoformat(timespec="milliseconds")[:23] + "Z"

    def value(self, path):
        return self.tree[path].value if path in self.tree else None

    def values(self):
        return {path: entry.value for path, entry in self.tree.items()}

    def allowed(self, path):
        if path in self.erased:
            return {None}
        return {self.value(path), None} if path in self.doubtful else {self.value(path)}

    def name(self, path):
        """The folder's inode and the name in it, which stay when the folder is renamed."""
        parent = self.tree.get(dirname(path))
        return parent and parent.inode, basename(path)

    @functools.cached_property
    def files_by_name(self):
        return {self.name(path): entry for path, entry in self.tree.items() if entry.value != FOLDER}


class Oracle:
    def __init__(self, clock):
        self.clock, self.states = clock, [State("nothing", None, 0, {}, has_moment=False)]
        # The saves that an erasure may have taken, and the first state after the last erasure.
        self.doubtful, self.after_erasure = set(), 0

    @property
    def now(self):
        return self.states[-1]

    def add(self, state, renamed=None):
        """`renamed` is the old and the new path of a rename."""
        before = self.now.tree
        for path, entry in state.tree.items():
            source = before.get(renamed[0] + path.removeprefix(renamed[1])) if renamed and is_within(path, renamed[1]) else None
            earlier = [it for it in (before.get(path), source) if it]
            if entry.value != FOLDER:
                timeline = frozenset([entry.value]).union(*(it.timeline for it in earlier[:1]))
                origins = timeline.union(*(it.origins for it in earlier))
                state.tree[path] = Entry(entry.value, entry.inode, timeline, origins)
        self.states.append(state)

    def paths(self):
        return sorted({path for state in self.states for path in state.tree})

    def around(self, at):
        """The states that a path can have had in the millisecond `at`."""
        last = max(number for number, state in enumerate(self.states) if state.has_moment and state.at <= at)
        found = [self.states[last]]
        for state in self.states[last + 1 :]:
            found += [state] * (state.is_gradual or not state.has_moment)
            if state.has_moment:
                break
        return found

    def may_be_thinned(self, state, path):
        """Whether the version was replaced an hour ago, and had 32 successors within that hour.

        If the name was free, the question is about its previous version, whose stand-in also covers the gap.
        """
        if state.snapshot or state.has_moment and state.at % 60_000 == 0 or self.clock.now() - self.states[1].at < HOUR:
            return False
        name = state.name(path)
        ends = [new.at for old, new in pairwise(self.states) if old.files_by_name.get(name) not in (None, new.files_by_name.get(name))]
        number = sum(end <= state.at for end in ends) - (path not in state.tree)
        later = ends[number:] if number >= 0 else []
        return len(later) > KEPT_SAVES and later[KEPT_SAVES] - later[0] <= HOUR <= self.clock.now() - later[0]

    def lasting(self):
        """The saves that the history must still have under every name that they had."""
        last = {(old.name(path), entry.value): (old, path) for old in self.states for path, entry in old.tree.items()}
        thinned = {value for (_, value), place in last.items() if self.may_be_thinned(*place)}
        return {value for _, value in last} - thinned - self.doubtful - {FOLDER}

    def changes(self, path, since):
        """For each change of a path after the state `since`: the state before it, and its user."""
        later = self.states[self.states.index(since) :]
        return [(old, new.user) for old, new in pairwise(later) if old.tree.get(path) != new.tree.get(path)]

    def related(self, erased):
        """The states and paths that belong to `erased`, also under other names. Everything else is unrelated."""
        places = [(state, path, entry) for state in self.states for path, entry in state.tree.items()]
        # A renamed folder brings its history along. So a path leads through every folder that one of its names has had.
        parents = {None}
        for part in erased.split("/")[2:]:
            names = {(parent, part) for parent in parents}
            parents = {entry.inode for state, path, entry in places if entry.value == FOLDER and state.name(path) in names}
        folders, saves, found = set(), set(), set()

        def belongs(state, path, entry):
            is_known = entry.inode in folders if entry.value == FOLDER else entry.value in saves
            return is_known or is_within(path, erased) or state.name(path) in names or state.name(path)[0] in folders

        while more := [place for place in places if place[:2] not in found and belongs(*place)]:
            found |= {place[:2] for place in more}
            folders |= {entry.inode for *_, entry in more if entry.value == FOLDER}
            saves = saves.union(*(entry.origins for *_, entry in more))
        return found

    def erase(self, erased, is_complete):
        """Returns the saves that no read may find any more."""
        own = [entry for state in self.states for path, entry in state.tree.items() if is_within(path, erased)]
        secrets = self.lasting() & set().union(*(entry.origins for entry in own)) if is_complete else set()
        for state, path in self.related(erased):
            self.doubtful.add(state.value(path))
            state.doubtful.add(path)
            if is_complete and (is_within(path, erased) or state.value(path) in secrets):
                state.erased.add(path)
        self.after_erasure = len(self.states)
        return secrets
