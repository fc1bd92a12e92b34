"""What the cluster must hold, and who may read it. Nothing here talks to a server."""

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field, replace

SETGID = 0o2000
numbers = itertools.count(1)


@dataclass(frozen=True)
class Such:
    """A value that the model does not know exactly. The next check puts what it has seen in its place."""

    what: str
    fits: Callable = field(repr=False)


ANY = Such("anything", lambda _: True)


def one_of(*values):
    return Such(f"one of {values}", lambda seen: seen in values)


@dataclass(frozen=True)
class Acl:
    """The ACL `public-read` of an object, with the place for which it was given."""

    bucket: int
    path: str
    closed: int
    # A folder above the object was renamed since.
    has_ended: bool = False
    number: int = field(default_factory=lambda: next(numbers), compare=False)


@dataclass(frozen=True)
class File:
    content: bytes
    # Those that S3 has stored. `None`: there may be one, if it is right for the content.
    etag: str | None = None
    checksum: str | None = None
    metadata: dict = field(default_factory=dict)
    headers: dict = field(default_factory=dict)
    mode: int | Such = ANY
    uid: int | Such = ANY
    gid: int | Such = ANY
    user: dict = field(default_factory=dict)
    tags: dict = field(default_factory=dict)
    # `Last-Modified`, in Unix milliseconds.
    modified: int | Such = ANY
    acl: Acl | None = None
    # `None`, "default", or "own": a longer retention.
    lock: str | Such | None = None
    # Each change gives a new one. A restore must leave a file alone that has that of the moment.
    state: int = field(default_factory=lambda: next(numbers))

    def touched(self, **changes):
        return replace(self, state=next(numbers), **changes)


@dataclass(frozen=True)
class Folder:
    mode: int | Such = ANY
    uid: int | Such = ANY
    gid: int | Such = ANY
    user: dict = field(default_factory=dict)
    # It was made for a key, and may go with its last object.
    is_implicit: bool = False
    # Which directory it is. A copy is another one.
    identity: int = field(default_factory=lambda: next(numbers))

    # The others are those of a bucket. The policy has pairs: "Allow" strangers or "Deny" the writer, and the path of a folder.
    policy: frozenset = frozenset()
    block: bool = False
    ownership: bool = False
    # How often `minfs public --off` has ended the ACLs.
    closed: int = 0
    versioning: bool = False
    lifecycle: int | None = None
    cors: str | None = None
    bucket_tags: dict = field(default_factory=dict)
    has_lock: bool = False
    quota: int | None = None

    def touched(self, **changes):
        return replace(self, **changes)

    def is_protected(self):
        return bool(self.policy or self.block or self.ownership or self.closed)


def parent_of(path):
    return path.rpartition("/")[0]


def name_of(path):
    return path.rpartition("/")[2]


def bucket_of(path):
    return "/" + path.split("/")[1]


def is_bucket(path):
    return path == bucket_of(path)


def is_in(path, top):
    return path == top or path.startswith(top + "/")


class Tree(dict):
    """A `File` or a `Folder` for each path. Its values never change, so `Tree(tree)` is a snapshot."""

    def below(self, top):
        """With `top` itself. A folder comes before its content."""
        return {path: self[path] for path in sorted(self) if is_in(path, top)}

    def files(self):
        return [path for path in sorted(self) if isinstance(self[path], File)]

    def folders(self):
        return [path for path in sorted(self) if isinstance(self[path], Folder)]

    def buckets(self):
        return [path for path in sorted(self) if is_bucket(path)]

    def bucket(self, path):
        return self.get(bucket_of(path)) or Folder()

    def apply(self, changes):
        """`None` removes a path."""
        self.update(changes)
        for path in [path for path, node in changes.items() if node is None]:
            del self[path]

    def default_lock(self, path):
        return "default" if self.bucket(path).has_lock else None

    def new_acl(self, path):
        return Acl(self.bucket(path).identity, path, self.bucket(path).closed)

    def has_acl(self, path, file):
        acl, bucket = file.acl, self.bucket(path)
        is_its_place = acl is not None and (acl.bucket, acl.path) == (bucket.identity, path)
        return is_its_place and not acl.has_ended and acl.closed >= bucket.closed and not bucket.ownership

    def has_statement(self, effect, path):
        folders = [folder for its, folder in self.bucket(path).policy if its == effect]
        if effect == "Deny":
            # It follows a renamed bucket.
            folders = [bucket_of(path) + folder.removeprefix(bucket_of(folder)) for folder in folders]
        return any(is_in(path, folder) for folder in folders)

    def is_public(self, path):
        if not isinstance(self.get(path), File) or self.bucket(path).block:
            return False
        return self.has_statement("Allow", path) or self.has_acl(path, self[path])
