"""Snapshots, restores and Undo."""

from dataclasses import replace

import files
from doors import WRITER
from model import ANY, File, Folder, Tree, bucket_of, is_bucket, is_in, numbers, one_of, parent_of
from table import carry


def snapshot(world, door):
    name = f"{world.name}-{len(world.snapshots)}"
    world.step(f"{door}: snapshot {name}", lambda: door.snapshot(name), {})
    world.snapshots[name] = Tree(world.tree)
    return name


def bucket_that_comes_back(world, door, path, then, is_whole):
    """A deleted one comes back itself, with its versions and its quota. Else it is a copy."""
    place, last = world.deleted.get(then.identity, (None, None))
    is_writer = door.user == WRITER
    if is_whole and place == path and not (is_writer and last.is_protected()):
        return replace(then, versioning=last.versioning, quota=last.quota)
    return replace(then, identity=next(numbers), quota=None, versioning=then.versioning and not is_writer)


def restored_file(world, path, then):
    now = world.tree.get(path)
    if now and now.state == then.state:
        return now
    file = carry(world, then, "restore", path)
    if parent_of(path) not in world.tree:
        # It may come back with its directory, untouched. Only folders below the bucket count for `Last-Modified`.
        modified = file.modified if bucket_of(path) in world.tree else ANY
        return replace(file, lock=one_of(file.lock, then.lock, "own") if file.lock else None, modified=modified)
    if now and replace(now, state=0, modified=0, lock=None, acl=None) == replace(then, state=0, modified=0, lock=None, acl=None):
        # It may differ in what the model does not have, such as its mtime.
        return replace(file, lock=one_of(file.lock, now.lock), modified=ANY)
    return file


def changes_of(world, door, top, moment, deletes):
    """What makes `top` what it was. The missing folders above it come back, too."""
    changes = {path: None for path in world.tree.below(top) if deletes and path not in moment}
    for path, then in moment.items():
        now = world.tree.get(path)
        if not (is_in(path, top) or is_in(top, path) and not now):
            continue
        if isinstance(then, File):
            changes[path] = restored_file(world, path, then)
        elif now:
            # A bucket that exists keeps its settings.
            changes[path] = replace(now, mode=then.mode, uid=then.uid, gid=then.gid, user=then.user)
        elif then.is_implicit and not is_in(path, top):
            # If S3 has removed it, it comes back with its last attributes.
            changes[path] = replace(then, mode=ANY, uid=ANY, gid=ANY, user=ANY)
        else:
            changes[path] = bucket_that_comes_back(world, door, path, then, path == top) if is_bucket(path) else then
    return {path: node for path, node in changes.items() if node != world.tree.get(path)}


def learn_acls(world, door, changes):
    """An ACL has ended if its folder was renamed, unless a restore has made a copy of that folder. It has also ended if the
    writer has restored its file, unless the bucket lets writers publish. The model asks S3 in both cases."""
    tree = Tree(world.tree)
    tree.apply(changes)
    for path, file in changes.items():
        is_unknown = isinstance(file, File) and file.acl and (file.acl.number < world.last_folder_rename or door.user == WRITER)
        if is_unknown and not tree.bucket(path).block:
            if tree.has_acl(path, replace(file, acl=replace(file.acl, has_ended=False))):
                has_ended = "AllUsers" not in str(world.site.s3.call("get_object_acl", path)["Grants"])
                changes[path] = replace(file, acl=replace(file.acl, has_ended=has_ended))


def refusal_of(world, door, changes):
    comes_back = [node for path, node in changes.items() if is_bucket(path) and path not in world.tree]
    return "denied" if door.user == WRITER and any(bucket.is_protected() for bucket in comes_back) else None


def halfway(changes):
    """A restore that is refused has deleted nothing."""
    return {path: [node] if node else [] for path, node in changes.items()}


def preview(world, door, top, name, deletes, paths):
    """Returns the refusal that it foresees, the paths that it names as public, and whether it has anything to do."""
    plan = [[], True]

    def action():
        plan[:] = door.preview(top, name, deletes)

    must = refusal_of(world, door, paths)
    may = "quota" if world.may_be_full([top]) else None
    return world.step(f"{door}: preview of {top} at {name}", action, {}, must, may), *plan


def restore(world, door, top, name, deletes, again=True):
    before, changes = Tree(world.tree), changes_of(world, door, top, world.snapshots[name], deletes)
    foreseen, named, _ = preview(world, door, top, name, deletes, changes)

    def action():
        door.restore(top, name, deletes)
        learn_acls(world, door, changes)

    what = f"{door}: restore {top} at {name}, and {'delete' if deletes else 'keep'} what was added"
    may = "quota" if world.may_be_full([top]) else None
    refusal = world.step(what, action, changes, refusal_of(world, door, changes), may, halfway(changes))
    assert bool(refusal) == bool(foreseen), f"the preview said: {foreseen or 'it works'}; the restore: {refusal or 'it works'}"
    if refusal:
        return
    for path in filter(world.tree.is_public, changes):
        was_public = before.is_public(path) and before[path].content == world.tree[path].content
        assert was_public or any(is_in(path, it) for it in named), f"{path} has become public; the plan named {named}"
    if again:
        foreseen, named, has_changes = preview(world, door, top, name, deletes, {})
        assert not (foreseen or named or has_changes), "a second restore would change something"
        world.step(f"{what}, again", action, {}, versions=dict.fromkeys(world.tree.files(), 0))


def delete_and_undo(world, door, path, meanwhile=None):
    """`meanwhile` takes steps between the two."""
    moment = Tree(world.tree)
    if not (undo := files.delete(world, door, path)):
        return
    if meanwhile:
        meanwhile()
    changes = changes_of(world, door, path, moment, False)
    may = "quota" if world.may_be_full([path]) else None
    partly = halfway(changes) if isinstance(moment[path], Folder) else None

    def action():
        undo()
        learn_acls(world, door, changes)

    world.step(f"{door}: undo the delete of {path}", action, changes, refusal_of(world, door, changes), may, partly)
