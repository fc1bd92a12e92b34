"""Walks the table: each column through each door that has the operation, with a file or a bucket that has every attribute."""

import buckets
import files
import restores
from doors import S3
from model import SETGID, File, Folder
from table import SETTINGS, TABLE, check_that_each_field_has_a_row
from world import AMPLE


def full_file(world, path):
    site = world.site
    with world.unchecked():
        files.put(world, site.s3, path, chance=1, in_parts=False)
        files.set_attribute(world, site.mount, path, "user.one", world.word().encode())
        files.chown(world, site.mount, path, 5000, 6000)
        files.chmod(world, site.mount, path, 0o640)
        if world.tree.bucket(path).has_lock:
            files.retain(world, site.s3, path)
    world.check()
    empty = [field for row in TABLE for field in row if getattr(world.tree[path], field) == getattr(File(b""), field)]
    assert empty in ([], ["lock"]), f"the walk gives its file no {empty}"


def walk_files(world):
    check_that_each_field_has_a_row()
    site, first = world.site, world.buckets[0]
    buckets.create(world, first, has_lock="lock" in world.features)
    path, other = f"{first}/a.html", f"{first}/b.css"

    def each(method):
        for door in world.doors(method):
            full_file(world, path)
            yield door

    for door in each("overwrite"):
        files.put(world, door, path, chance=0) if isinstance(door, S3) else files.overwrite(world, door, path)
    for door in each("append"):
        files.append(world, door, path)
    for door in each("truncate"):
        files.truncate(world, door, path)
    for door in each("write"):
        files.write_into(world, door, path, saves=2)
    for operation in (files.copy, files.rename):
        for door in each(operation.__name__):
            operation(world, door, path, other)
            with world.unchecked():
                files.delete(world, site.s3, other)
    for door in each("restore"):
        moment = restores.snapshot(world, door)
        # A put keeps these attributes, so a restore that left them alone would pass unnoticed.
        with world.unchecked():
            files.set_attribute(world, site.mount, path, "user.one", None)
            files.chown(world, site.mount, path, 5002, 6002)
            files.chmod(world, site.mount, path, 0o604)
        files.put(world, site.s3, path, chance=0)
        restores.restore(world, door, path, moment, deletes=True)
        restores.delete_and_undo(world, door, path)


def walk_folders(world):
    site, first = world.site, world.buckets[0]
    buckets.create(world, first)
    folder = f"{first}/d"
    files.make_folder(world, site.command, folder)
    files.chown(world, site.command, folder, 5001, 6001)
    files.chmod(world, site.command, folder, SETGID | 0o775)
    for number, door in enumerate(world.doors("rename")[1:]):
        full_file(world, f"{folder}/a.html")
        files.rename(world, door, folder, folder := f"{first}/d{number}")
    for number, door in enumerate(world.doors("copy")):
        files.copy(world, door, f"{folder}/a.html", f"{folder}/copy{number}.html")
    for number, door in enumerate(world.doors("overwrite")):
        if not isinstance(door, S3):
            files.make_folder(world, door, f"{folder}/new{number}")
        files.overwrite(world, door, f"{folder}/new{number}/b.css")


def walk_buckets(world):
    site, (first, _, third) = world.site, world.buckets
    with world.unchecked():
        buckets.create(world, first)
        buckets.enable_versioning(world, first)
        buckets.set_quota(world, first, AMPLE)
        buckets.set_policy(world, first, True)
        files.put(world, site.s3, f"{first}/{buckets.PUBLIC}/c")
    full_file(world, f"{first}/a.html")
    public = restores.snapshot(world, site.command)

    def switch_all_on():
        with world.unchecked():
            for switch in buckets.SWITCHES:
                switch(world, first, True)

    switch_all_on()
    empty = [field for field in SETTINGS if getattr(world.tree[first], field) == getattr(Folder(), field)]
    assert empty == ["closed"], f"the walk gives its bucket no {empty}"
    blocked = restores.snapshot(world, site.command)
    files.rename(world, site.mount, first, third)
    files.rename(world, site.console, third, first)
    for door in world.doors("restore"):
        files.copy(world, door, first, third)
        with world.unchecked():
            files.delete(world, door, third)
            files.delete(world, site.s3, f"{first}/a.html")
        # The bucket exists. Then it is deleted. Then it is elsewhere, and another directory must take its place.
        restores.restore(world, door, first, public, deletes=True, again=False)
        files.delete(world, door, first)
        restores.restore(world, door, first, public, deletes=True, again=False)
        files.rename(world, door, first, third)
        restores.restore(world, door, first, blocked, deletes=True, again=False)
        with world.unchecked():
            files.delete(world, door, first)
            files.rename(world, door, third, first)
        switch_all_on()


# Each with its features.
WALKS = {
    "files": (walk_files, []),
    "locked-files": (walk_files, ["lock"]),
    "folders": (walk_folders, []),
    "buckets": (walk_buckets, []),
}
# In the short run, a seed with all features stands for the other walks.
SHORT = ["files"]
