"""One run: its office, its oracle, and the operations that change files."""

import os
import random
from posixpath import dirname

import servers
from doors import place
from oracle import FOLDER, Entry, Oracle, State, content_of, is_within, require

BUCKET = "/undo"
TOP = f"{BUCKET}/top"
# With so few names, each is used again and again.
FOLDERS = [f"{TOP}/{name}" for name in ["a", "b", "a/a", "b/a"]]
FILES = [f"{folder}/{name}" for folder in [TOP, *FOLDERS] for name in "fg"]


def entries_below(local, path=BUCKET):
    """Each path in the bucket, as the mount at `local` shows it."""
    with os.scandir(local + path) as listing:
        found = list(listing)
    for it in found:
        yield f"{path}/{it.name}", Entry(FOLDER if it.is_dir() else it.stat().st_size, it.inode())
        if it.is_dir():
            yield from entries_below(local, f"{path}/{it.name}")


class World:
    def __init__(self, office, seed):
        self.office, self.clock, self.dice = office, office.clock, random.Random(seed)
        self.oracle, self.saves = Oracle(office.clock), 0
        self.anybody().s3.client.create_bucket(**place(BUCKET))
        self.has_versioning = seed % 4 == 0
        if self.has_versioning:
            self.anybody().s3.call("put_bucket_versioning", BUCKET, VersioningConfiguration={"Status": "Enabled"})
        else:
            setup = servers.local_tree({"setup.yaml": f"buckets: {{{BUCKET[1:]}: {{history_as_versions: true}}}}"})
            office.server.minfs("apply", setup / "setup.yaml")
        self.record("create the bucket" + " with versioning" * self.has_versioning)

    @property
    def tree(self):
        return self.oracle.now.tree

    def files(self, top=TOP):
        return sorted(path for path, entry in self.tree.items() if entry.value != FOLDER and is_within(path, top))

    def folders(self):
        return sorted(path for path, entry in self.tree.items() if entry.value == FOLDER and is_within(path, TOP))

    def anybody(self):
        return self.dice.choice(self.office.users)

    def copy(self):
        return dict(entries_below(self.office.view))

    def record(self, what, user=None, renamed=None, tree=None, **more):
        tree = self.copy() if tree is None else tree
        # No change shares its millisecond with the moment.
        self.clock.advance(1)
        self.oracle.add(State(what, user and user.name, self.clock.now(), tree, **more), renamed)
        self.clock.advance(1)

    def pause(self):
        """Long enough to end a burst."""
        self.clock.advance(3000)

    def whole_minute(self):
        minute = self.clock.now() + self.clock.to_next_minute()
        self.clock.advance(minute - self.clock.now() + 100)
        self.oracle.add(State("a whole minute", None, minute, dict(self.tree)))

    def snapshot(self):
        name = f"snapshot-{len(self.oracle.states)}"
        user = self.anybody()
        self.dice.choice([user.command, user.console]).snapshot(name)
        self.record(name, snapshot=name)

    def make_parents(self, user, path):
        if (parent := dirname(path)) != BUCKET and parent not in self.tree:
            self.make_parents(user, parent)
            door = self.dice.choice([user.command, user.mount, user.console])
            door.make_folder(parent)
            self.record(f"mkdir {parent} through the {door}", user)

    def save(self, path, times=1, user=None, door=None):
        """Nobody looks between the saves."""
        user = user or self.anybody()
        door = door or self.dice.choice([user.mount, user.mount, user.s3, user.command, user.console])
        self.make_parents(user, path)
        for left in reversed(range(times)):
            self.saves += 1
            # Some are too large for the MetaServer to keep.
            size = self.saves + 20_000 * (times < 10 and self.dice.random() < 0.2)
            door.overwrite(path, content_of(size))
            tree = self.tree | {path: Entry(size, 0)} if left else None
            self.record(f"save {size} as {path} through the {door}", user, tree=tree, has_moment=not left)
        require(3, self.oracle.now.value(path) == size, f"{path} is not its last save")

    def save_while_open(self, path):
        """An `fsync` and a pause end each save."""
        user = self.anybody()
        with open(user.mount.point + path, "r+b", buffering=0) as file:
            for _ in range(2):
                self.saves += 1
                file.truncate(0)
                os.pwrite(file.fileno(), content_of(self.saves), 0)
                os.fsync(file)
                self.record(f"save {self.saves} as {path}, which stays open", user)
                self.pause()

    def rename(self, source, path, user=None):
        user = user or self.anybody()
        self.make_parents(user, path)
        door = self.dice.choice([user.command, user.mount, *[user.s3] * (self.tree[source].value != FOLDER)])
        door.rename(source, path)
        self.record(f"rename {source} to {path} through the {door}", user, renamed=(source, path))

    def delete(self, path, user=None):
        user = user or self.anybody()
        door = self.dice.choice([user.command, user.mount, *[user.s3] * (self.tree[path].value != FOLDER)])
        door.delete(path)
        self.record(f"delete {path} through the {door}", user, is_gradual=door is user.mount)

    def change(self):
        """One random operation."""
        dice, user = self.dice, self.anybody()
        free = dice.choice(FILES)
        file = dice.choice(self.files() or [None])
        folder = dice.choice([path for path in self.folders() if path != TOP] or [None])
        other = dice.choice([path for path in FOLDERS if path not in self.tree] or [None])
        match dice.randrange(17):
            case 0 | 1 if file:
                self.save(file, dice.randint(1, 4))
            case 2 | 3 if file and file != free:
                self.rename(file, free)
            case 4 | 5 if folder and other and not is_within(other, folder):
                self.rename(folder, other)
            case 6 | 7 if file:
                self.delete(file)
            case 8 if folder:
                self.delete(folder)
            case 9 if file:
                # As an editor saves.
                self.save(f"{file}.new", user=user)
                self.rename(f"{file}.new", file, user)
            case 10 if file and free not in self.tree:
                # As most S3 clients rename.
                self.make_parents(user, free)
                user.s3.copy(file, free)
                self.record(f"copy {file} to {free} through the s3", user)
                self.delete(file, user)
            case 11:
                dice.choice([self.snapshot, self.whole_minute, self.pause])()
            case 12 if file:
                self.save_while_open(file)
            case _:
                self.save(free)
