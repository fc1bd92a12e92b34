"""One run: its buckets, its model, and the step that changes both and compares them."""

import contextlib
import random
import time

from checks import CHECKS
from doors import WRITER, Refused
from model import Such, Tree, bucket_of, is_bucket

# A quota that refuses nothing.
AMPLE = 10**9


class World:
    def __init__(self, site, name, features):
        self.site, self.name, self.features, self.dice = site, name, features, random.Random(name)
        # The first one has the features. The writer has no right at the second one. The third one is a free name.
        self.buckets = [f"/{name}-{letter}" for letter in "abc"]
        self.writable = self.buckets[::2]
        self.tree, self.snapshots, self.steps = Tree(), {}, []
        # The deleted buckets by their identities, each with its last path.
        self.deleted = {}
        # The past of a folder needs the right at its present place. So the writer restores nothing after one has left its reach.
        self.has_left_the_writer = False
        self.last_folder_rename = -1
        # The model as the checks have seen it last.
        self.checked = Tree()
        # What a step that was refused halfway may have left at a path. `None`: nothing.
        self.doubts = {}
        # The S3 versions that each bucket has shown, by its identity, and how many the last step must have added at a path.
        self.versions, self.new_versions = {}, {}
        # The content for which each ETag was seen.
        self.etags = {}
        self.is_checked = True
        for bucket in self.writable:
            site.command.run("user", "grant", WRITER, "write", bucket)

    def end(self):
        for bucket in self.writable:
            self.site.command.run("user", "revoke", WRITER, bucket)
        for name in self.snapshots:
            self.site.command.run("snapshot", "delete", name)

    def doors(self, method, *paths):
        """The doors that have this operation. The writer uses them where it has its right."""
        site = self.site
        doors = [site.s3, site.command, site.mount, site.console]
        if "writer" in self.features and paths and all(bucket_of(path) in self.writable for path in paths):
            doors.append(site.writers_s3)
            # Outside S3, a `Deny` also refuses what only may reach a denied key. The model does not follow that.
            trees = [self.tree, *self.snapshots.values()]
            buckets = [tree[bucket_of(path)] for tree in trees for path in paths if bucket_of(path) in tree]
            if not any(effect == "Deny" for bucket in buckets for effect, _ in bucket.policy):
                doors.append(site.writers_console)
        return [door for door in doors if hasattr(door, method)]

    def content(self):
        """Some are too large for the MetaServers to keep."""
        return self.dice.randbytes(self.dice.randrange(17_000, 20_000) if self.dice.random() < 0.15 else self.dice.randrange(8, 400))

    def word(self):
        return f"w{self.dice.randrange(10**6)}"

    def new_time(self):
        began = int(time.time() * 1000)
        return Such(f"at least {began}", lambda seen: seen >= began)

    def may_be_full(self, paths):
        buckets = [self.tree.bucket(path) for path in paths]
        buckets += [bucket for path, bucket in self.deleted.values() if path in map(bucket_of, paths)]
        return any(bucket.quota not in (None, AMPLE) for bucket in buckets)

    def step(self, what, action, changes, must=None, may=None, halfway=None, versions=None):
        """Carries out `action`, gives the model its `changes`, and runs all checks. Returns the refusal, if there was one.

        `must` and `may` name the kind of a refusal that is certain, or possible. That of a quota is possible below a tight one.
        A refusal changes nothing, except for `halfway`: what else it may leave at each path.
        `versions`: how many S3 versions each path gets, in a bucket with versioning.
        """
        self.steps.append(what)
        refusal, is_counted = None, self.checked == self.tree
        try:
            action()
        except Refused as error:
            refusal = error
            self.steps[-1] += f"  -> {' '.join(str(error).split())[:200]}"
            assert error.kind in (must, may) or error.kind == "quota" and self.may_be_full(changes), f"it was refused: {error}"
            self.checked = Tree({path: node for path, node in self.checked.items() if path not in changes})
            self.doubts = {path: [self.tree.get(path), *others] for path, others in (halfway or {}).items()}
        else:
            assert not must, f"it was not refused ({must})"
            self.bury(changes)
            self.tree.apply(changes)
            self.new_versions = versions if versions and is_counted else {}
        if self.is_checked:
            self.check()
        return refusal

    @contextlib.contextmanager
    def unchecked(self):
        """For steps that only prepare. The next check covers them."""
        self.is_checked = False
        yield
        self.is_checked = True

    def bury(self, changes):
        left = {node.identity for path, node in changes.items() if node and is_bucket(path)}
        for path in self.tree.buckets():
            if path in changes and self.tree[path].identity not in left:
                self.deleted[self.tree[path].identity] = (path, self.tree[path])

    def is_due(self, path):
        """Whether the costly checks look at it: it has changed, or its bucket has."""
        return any(self.tree.get(it) is not self.checked.get(it) for it in (path, bucket_of(path)))

    def check(self, everything=False):
        if everything:
            self.checked = Tree()
        for check in CHECKS:
            check(self)
        self.checked, self.doubts, self.new_versions = Tree(self.tree), {}, {}
        for bucket in self.tree.buckets():
            self.deleted.pop(self.tree[bucket].identity, None)
