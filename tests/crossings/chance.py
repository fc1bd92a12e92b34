"""Random runs. A new operation is a function with `@choice`: it picks its door and its paths, or does nothing if there are none."""

import contextlib
import random

import buckets
import files
import restores
from doors import S3, WRITER, Console, Mount
from model import File, bucket_of, is_bucket, is_in, name_of, parent_of
from world import AMPLE, World

FEATURES = ("versioning", "lock", "quota", "policy", "writer")
FILES, FOLDERS = ("a.html", "b.css", "c"), (buckets.PUBLIC, buckets.SECRET, "d")
# No copy makes the tree larger than this. A plan names only 20 public paths.
MOST_PATHS = 24
CHOICES = {}


class Nothing(Exception):
    """There is nothing to choose from."""


def choice(weight):
    def add(function):
        CHOICES[function] = weight
        return function

    return add


def pick(world, options):
    """Paths in the first bucket are more likely, because it has the features."""
    options = list(options)
    if not options:
        raise Nothing
    return world.dice.choices(options, [3 if is_in(str(it), world.buckets[0]) else 1 for it in options])[0]


def file_places(world):
    return [f"{folder}/{name}" for folder in world.tree.folders() for name in FILES]


def free_folders(world):
    places = [f"{folder}/{name}" for folder in world.tree.folders() if folder.count("/") < 3 for name in FOLDERS]
    return [path for path in places if path not in world.tree]


def source_and_places(world):
    """A file, a folder or a bucket, and where it can go."""
    tree = world.tree
    kind = world.dice.choices(["file", "folder", "bucket"], [5, 3, 2])[0]
    if kind == "file":
        source = pick(world, tree.files())
        return source, [path for path in file_places(world) if path != source]
    source = pick(world, [path for path in tree.folders() if is_bucket(path) == (kind == "bucket")])
    places = [path for path in world.buckets if path not in tree] if kind == "bucket" else free_folders(world)
    return source, [path for path in places if not is_in(path, source)]


def can(world, door, source, path=None):
    """S3 has no folders, and the console replaces nothing."""
    return isinstance(world.tree[source], File) if isinstance(door, S3) else not (isinstance(door, Console) and path in world.tree)


@choice(10)
def overwrite(world):
    path = pick(world, world.tree.files() if world.dice.random() < 0.5 else file_places(world))
    files.overwrite(world, pick(world, world.doors("overwrite", path)), path)


@choice(4)
def put(world):
    path = pick(world, file_places(world) + [f"{folder}/c" for folder in free_folders(world)])
    files.put(world, pick(world, world.doors("call", path)), path, chance=0.8)


@choice(7)
def edit(world):
    path, how = pick(world, world.tree.files()), world.dice.choice(["append", "append", "truncate", "write"])
    door = pick(world, world.doors(how, path))
    if how == "write":
        files.write_into(world, door, path, saves=world.dice.choice([1, 2]))
    else:
        getattr(files, how)(world, door, path)


@choice(2)
def make_folder(world):
    path = pick(world, free_folders(world))
    files.make_folder(world, pick(world, world.doors("make_folder", path)), path)


@choice(7)
def copy(world):
    source, places = source_and_places(world)
    path = pick(world, places if len(world.tree) + len(world.tree.below(source)) <= MOST_PATHS else [])
    files.copy(world, pick(world, [it for it in world.doors("copy", source, path) if can(world, it, source, path)]), source, path)


@choice(9)
def rename(world):
    source, places = source_and_places(world)
    path = pick(world, places)
    doors = [door for door in world.doors("rename", source, path) if can(world, door, source, path)]
    if bucket_of(source) != bucket_of(path):
        doors = [door for door in doors if not isinstance(door, S3)]
    if parent_of(source) != parent_of(path) and name_of(source) != name_of(path):
        doors = [door for door in doors if not isinstance(door, Console)]
    files.rename(world, pick(world, doors), source, path)


@choice(5)
def delete(world):
    path, _ = source_and_places(world)
    doors = [door for door in world.doors("delete", path) if can(world, door, path)]
    if is_bucket(path) and world.tree[path].has_lock:
        # `rm -r` in a mount would empty it before it is refused.
        doors = [door for door in doors if not isinstance(door, Mount)]
    files.delete(world, pick(world, doors), path)


@choice(5)
def delete_and_undo(world):
    path, _ = source_and_places(world)
    door = pick(world, world.doors("restore", path))

    def another_file_comes_and_goes():
        if not files.overwrite(world, world.site.command, path):
            files.delete(world, world.site.command, path)

    # The command brings back what was deleted last.
    is_disturbed = isinstance(door, Console) and isinstance(world.tree[path], File) and world.dice.random() < 0.5
    restores.delete_and_undo(world, door, path, another_file_comes_and_goes if is_disturbed else None)


@choice(3)
def snapshot(world):
    restores.snapshot(world, pick(world, world.doors("snapshot")))


@choice(10)
def restore(world):
    name = pick(world, world.snapshots)
    moment = world.snapshots[name]
    changed = [path for path in sorted(moment) if moment.below(path) != world.tree.below(path)]
    path = pick(world, filter(is_bucket, changed) if world.dice.random() < 0.5 else changed)
    bucket = bucket_of(path)
    if bucket not in world.tree and any(feature in world.features for feature in ("versioning", "lock", "quota")):
        # A deleted bucket with such settings must be restored before anything in it.
        path = bucket
    doors = world.doors("restore") if world.has_left_the_writer else world.doors("restore", path)
    restores.restore(world, pick(world, doors), path, name, deletes=world.dice.random() < 0.6)


@choice(4)
def chmod_or_chown(world):
    path, door, dice = pick(world, sorted(world.tree)), pick(world, world.doors("chmod")), world.dice
    if dice.random() < 0.6:
        files.chmod(world, door, path, dice.choice([0o600, 0o640, 0o755] if path in world.tree.files() else [0o750, 0o2775, 0o2755]))
    else:
        files.chown(world, door, path, dice.randrange(5000, 5010), dice.randrange(6000, 6010))


@choice(3)
def set_attribute(world):
    path, name = pick(world, sorted(world.tree)), world.dice.choice(["user.one", "user.two"])
    files.set_attribute(world, world.site.mount, path, name, None if name in world.tree[path].user else world.word().encode())


@choice(5)
def set_property(world):
    path = pick(world, world.tree.files())
    door, bucket, chance = pick(world, world.doors("call", path)), world.tree.bucket(path), world.dice.random()
    if chance < 0.5 and not bucket.ownership:
        files.set_acl(world, door, path, is_public=door.user != WRITER and not world.tree.has_acl(path, world.tree[path]))
    elif chance > 0.75 and bucket.has_lock:
        files.retain(world, door, path)
    else:
        files.set_tags(world, door, path)


@choice(2)
def read_through_link(world):
    path = pick(world, world.tree.files())
    link, target = pick(world, world.tree.folders()) + "/link", world.dice.choice([path, parent_of(path)])
    files.read_through_link(world, link, target, path)


@choice(4)
def configure(world):
    switches = buckets.SWITCHES if "policy" in world.features else buckets.SWITCHES[1:]
    world.dice.choice(switches)(world, pick(world, world.tree.buckets()), world.dice.random() < 0.6)


@choice(0.5)
def make_private(world):
    buckets.make_private(world, pick(world, world.tree.buckets()))


@choice(4)
def set_quota(world):
    """A tight one leaves room for a small file or two."""
    bucket = pick(world, world.tree.buckets() if "quota" in world.features else [])
    if world.tree[bucket].versioning:
        used = sum(it["Size"] for it in world.site.s3.call("list_object_versions", bucket).get("Versions", []))
    else:
        used = sum(len(world.tree[path].content) for path in world.tree.files() if is_in(path, bucket))
    is_tight = world.tree[bucket].quota in (None, AMPLE)
    buckets.set_quota(world, bucket, used + world.dice.randrange(1, 500) if is_tight else AMPLE)


@choice(2)
def create_bucket(world):
    buckets.create(world, pick(world, [path for path in world.buckets[:2] if path not in world.tree]))


def world_of(site, seed):
    dice = random.Random(seed)
    return World(site, f"seed-{seed}", [feature for feature in FEATURES if dice.random() < (0.3 if feature == "lock" else 0.55)])


def run(world, operations):
    first, second, _ = world.buckets
    buckets.create(world, first, has_lock="lock" in world.features)
    buckets.create(world, second)
    if "versioning" in world.features:
        buckets.enable_versioning(world, first)
    if "policy" in world.features:
        buckets.set_policy(world, first, True)
    for path in (f"{first}/a.html", f"{first}/{buckets.PUBLIC}/b.css", f"{first}/{buckets.SECRET}/c"):
        files.put(world, world.site.s3, path, chance=0.7)
    if "quota" in world.features:
        buckets.set_quota(world, first, AMPLE)
    snapshot(world)
    done = 0
    for _ in range(10 * operations):
        with contextlib.suppress(Nothing):
            world.dice.choices(list(CHOICES), list(CHOICES.values()))[0](world)
            done += 1
        if done == operations:
            return
