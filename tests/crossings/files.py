"""The operations on files and folders. Each one says what it must do to the model, and takes one step."""

import datetime
import hashlib
import os
from dataclasses import replace
from urllib.parse import urlencode

from checks import crc32, got, md5, writer_may_read
from doors import S3, WRITER, Mount
from model import ANY, SETGID, File, Folder, Such, bucket_of, is_bucket, numbers, parent_of
from table import carry, copy_of_folder


def denied(world, door, *paths):
    """A `Deny` binds the writer. The other doors belong to an administrator."""
    return "denied" if door.user == WRITER and any(world.tree.has_statement("Deny", path) for path in paths) else None


def refusal_to_end(world, door, path):
    """Why a bucket cannot be deleted or renamed."""
    bucket = world.tree[path]
    if not is_bucket(path):
        return None
    if door.user == WRITER and (bucket.quota or bucket.is_protected() and len(world.tree.below(path)) > 1):
        return "denied"
    return "locked" if bucket.has_lock else None


def born(node, folder):
    """A new file or folder in `folder`."""
    if isinstance(folder.mode, int) and not folder.mode & SETGID or folder.mode is ANY:
        return node
    mode = Such("one with setgid", lambda seen: seen & SETGID) if isinstance(node, Folder) else node.mode
    return replace(node, gid=folder.gid, mode=mode)


def overwritten(world, path, content, **changes):
    """Also makes the folder that the key of a new object leads through."""
    tree, above = world.tree, parent_of(path)
    folder = tree.get(above) or born(Folder(is_implicit=True), tree[parent_of(above)])
    file = carry(world, tree.get(path) or born(File(b""), folder), "overwrite", path, content=content, **changes)
    return {above: folder, path: file}


def overwrite(world, door, path):
    if isinstance(door, S3):
        return put(world, door, path)
    content = world.content()
    private = {"acl": None} if door.user == WRITER else {}
    # A mount truncates first.
    halfway = {path: [overwritten(world, path, b"", modified=ANY, lock=ANY)[path]]} if isinstance(door, Mount) else None
    what, changes = f"{door}: overwrite {path} with {len(content)} bytes", overwritten(world, path, content, **private)
    return world.step(what, lambda: door.overwrite(path, content), changes, halfway=halfway, versions={path: 1})


def put(world, door, path, chance=0.5, in_parts=None):
    """An S3 put says all that S3 stores. It has each property with this `chance`."""
    content, dice, word = world.content(), world.dice, world.word()
    in_parts = dice.random() < 0.2 if in_parts is None else in_parts
    headers = {"ContentType": f"text/{word}", "CacheControl": word, "ContentDisposition": f"inline; filename={word}"}
    headers, metadata, tags = (it if dice.random() < chance else {} for it in (headers, {"word": word}, {"word": word}))
    is_public = dice.random() < chance and not world.tree.bucket(path).ownership and door.user != WRITER
    sent = headers | {"Metadata": metadata} | ({"Tagging": urlencode(tags)} if tags else {})
    sent |= {"ACL": "public-read"} if is_public else {}
    stored = {
        "etag": md5(hashlib.md5(content).digest()) + "-1" if in_parts else md5(content),
        "checksum": crc32(content),
        "headers": headers or {"ContentType": "binary/octet-stream"},
        "metadata": metadata,
        "tags": tags,
        "acl": world.tree.new_acl(path) if is_public else None,
    }
    send, changes = door.upload_in_parts if in_parts else door.overwrite, overwritten(world, path, content, **stored)
    what = f"{door}: {send.__name__} {path} with {len(content)} bytes and {sent}"
    halfway = {parent_of(path): [changes[parent_of(path)]]}
    must = denied(world, door, path)
    return world.step(what, lambda: send(path, content, **sent), changes, must, halfway=halfway, versions={path: 1})


def edited(world, path, content, **changes):
    return {path: carry(world, world.tree[path], "edit", path, content=content, **changes)}


def append(world, door, path):
    old, more = world.tree[path], world.content()
    changes = edited(world, path, old.content + more, **({"metadata": old.metadata} if isinstance(door, S3) else {}))
    what, must = f"{door}: append {len(more)} bytes to {path}", denied(world, door, path)
    return world.step(what, lambda: door.append(path, len(old.content), more), changes, must, versions={path: 1})


def truncate(world, door, path):
    """Never to 0, which is an overwrite."""
    old = world.tree[path].content
    size = len(old) // 2 if len(old) > 16 else len(old) + 50
    changes = edited(world, path, old[:size].ljust(size, b"\0"))
    return world.step(f"{door}: truncate {path} to {size}", lambda: door.truncate(path, size), changes, versions={path: 1})


def write_into(world, door, path, saves=1):
    """There is an `fsync` between the saves, so each is a version."""
    content, pieces, states = world.tree[path].content, [], []
    for _ in range(saves):
        offset, piece = world.dice.randrange(len(content) + 1), world.dice.randbytes(8)
        content = content[:offset] + piece + content[offset + len(piece) :]
        pieces.append((offset, piece))
        states.append(edited(world, path, content)[path])
    what = f"{door}: write 8 bytes into {path} at {[offset for offset, _ in pieces]}"
    versions = {path: saves} if world.tree.bucket(path).has_lock else None
    return world.step(what, lambda: door.write(path, 0, *pieces), {path: states[-1]}, halfway={path: states[:-1]}, versions=versions)


def make_folder(world, door, path):
    folder = born(Folder(), world.tree[parent_of(path)])
    return world.step(f"{door}: make the folder {path}", lambda: door.make_folder(path), {path: folder})


def copy(world, door, source, path):
    changes = {}
    for old, node in world.tree.below(source).items():
        new = path + old.removeprefix(source)
        changes[new] = carry(world, node, "copy", new) if isinstance(node, File) else copy_of_folder(node)
        if door.user == WRITER:
            # The copy is the writer's own, unless it replaces something or inherits a group.
            changes[new] = replace(changes[new], uid=ANY, gid=ANY, mode=ANY)
    if isinstance(door, S3):
        # `CopyObject` is a put of what S3 knows. The rest is that of the file which it replaces, or of a new one.
        file = overwritten(world, path, b"")[path]
        changes[path] = replace(changes[path], mode=file.mode, uid=file.uid, gid=file.gid, user=file.user)
    halfway = {new: [node] for new, node in changes.items()} if len(changes) > 1 else None
    versions = {new: 1 for new, node in changes.items() if isinstance(node, File)}
    what, must = f"{door}: copy {source} to {path}", denied(world, door, source, path)
    return world.step(what, lambda: door.copy(source, path), changes, must, halfway=halfway, versions=versions)


def rename(world, door, source, path):
    tree, moved = world.tree, world.tree.below(source)
    changes, must, may = dict.fromkeys(moved), denied(world, door, source, path) or refusal_to_end(world, door, source), None
    enters_lock = tree.bucket(path).has_lock and bucket_of(source) != bucket_of(path)
    for old, node in moved.items():
        new = path + old.removeprefix(source)
        if isinstance(node, File) and old == source:
            node = carry(world, node, "rename", new)
        elif isinstance(node, File):
            # The file itself stays as it is, so it could get no default retention. Its ACL ends.
            acl = node.acl and replace(node.acl, has_ended=True)
            node = replace(node, modified=ANY if is_bucket(source) else world.new_time(), acl=acl)
            must = must or (node.lock or enters_lock) and "locked"
        changes[new] = node
    if isinstance(tree[source], Folder):
        # Noncurrent versions are locked, too.
        may = "locked" if tree.bucket(source).has_lock or enters_lock else None
        world.last_folder_rename = next(numbers)
        world.has_left_the_writer |= bucket_of(path) not in world.writable
        if not is_bucket(source) and bucket_of(source) != bucket_of(path):
            # Versions go with their directory.
            world.versions.pop(tree.bucket(source).identity, None)
    return world.step(f"{door}: rename {source} to {path}", lambda: door.rename(source, path), changes, must, may)


def delete(world, door, path):
    """Returns the door's Undo, if it has one and the path is deleted."""
    undo, must = [], denied(world, door, path) or refusal_to_end(world, door, path)
    may = "locked" if is_bucket(path) and world.tree[path].has_lock else None
    world.step(f"{door}: delete {path}", lambda: undo.append(door.delete(path)), dict.fromkeys(world.tree.below(path)), must, may)
    return undo[0] if undo else None


def change(world, what, action, path, must=None, **changes):
    """A change of attributes. It makes no version, and leaves `Last-Modified`."""
    return world.step(what, action, {path: world.tree[path].touched(**changes)}, must, versions={path: 0})


def chmod(world, door, path, mode):
    return change(world, f"{door}: chmod {mode:o} {path}", lambda: door.chmod(path, mode), path, mode=mode)


def chown(world, door, path, uid, gid):
    return change(world, f"{door}: chown {uid}:{gid} {path}", lambda: door.chown(path, uid, gid), path, uid=uid, gid=gid)


def set_attribute(world, door, path, name, value):
    """`None` removes it."""
    user = {its: it for its, it in (world.tree[path].user | {name: value}).items() if it is not None}
    return change(world, f"{door}: set {name} of {path} to {value}", lambda: door.set_attribute(path, name, value), path, user=user)


def set_tags(world, door, path):
    word = world.word()
    sent = {"Tagging": {"TagSet": [{"Key": "other", "Value": word}]}}
    what, must = f"{door}: tag {path} with {word}", denied(world, door, path)
    return change(world, what, lambda: door.call("put_object_tagging", path, **sent), path, must, tags={"other": word})


def set_acl(world, door, path, is_public):
    name, acl = ("public-read", world.tree.new_acl(path)) if is_public else ("private", None)
    what, must = f"{door}: give {path} the ACL {name}", denied(world, door, path)
    return change(world, what, lambda: door.call("put_object_acl", path, ACL=name), path, must, acl=acl)


def retain(world, door, path):
    sent = {"Retention": {"Mode": "GOVERNANCE", "RetainUntilDate": datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=5)}}
    what, must = f"{door}: retain {path} for 5 days", denied(world, door, path)
    return change(world, what, lambda: door.call("put_object_retention", path, **sent), path, must, lock="own")


def read_through_link(world, link, target, path):
    """`target` is the file `path`, or a folder above it. The link is there only during this step."""
    site, key = world.site, link + path.removeprefix(target)
    has_deny = any(effect == "Deny" for effect, _ in world.tree.bucket(path).policy)

    def action():
        site.mount.link(link, os.path.relpath(target, parent_of(link)))
        assert got(site.read_as_stranger, key) is None or world.tree.is_public(path), "a stranger reads it"
        assert got(site.writers_s3.read, key) is None or writer_may_read(world, path) and not has_deny, "the writer reads it"
        site.mount.delete(link)

    return world.step(f"read {key}, where {link} is a link to {target}", action, {}, may="quota" if world.may_be_full([link]) else None)
