"""What each operation does with each kind of attribute. The manual has the same table, and `carry.rs` holds it."""

import re
from dataclasses import replace
from pathlib import Path

from model import File, Folder

KEEP, DROP, NEW, THEN, DEFAULT = "keep", "drop", "new", "then", "default"
COLUMNS = ("overwrite", "edit", "copy", "rename", "restore")

# The rows for files, by the fields of `File`.
TABLE = {
    ("etag", "checksum"): (DROP, DROP, KEEP, KEEP, THEN),
    ("metadata",): (DROP, DROP, KEEP, KEEP, THEN),
    ("headers",): (DROP, KEEP, KEEP, KEEP, THEN),
    ("mode", "uid", "gid", "user", "tags"): (KEEP, KEEP, KEEP, KEEP, THEN),
    ("modified",): (NEW, NEW, NEW, NEW, NEW),
    ("acl",): (KEEP, KEEP, DROP, DROP, THEN),
    ("lock",): (DEFAULT, DEFAULT, DEFAULT, DEFAULT, DEFAULT),
}

# The rows for buckets, by the fields of `Folder`. A copy drops them, and a rename keeps them. A restore leaves those of a bucket
# that exists, and gives one that comes back those of the moment.
PROTECTION = ("policy", "block", "ownership", "closed")
SETTINGS = (*PROTECTION, "versioning", "lifecycle", "cors", "bucket_tags")

# The row of each field of the JSON in the extended attribute `s3`.
ROW_OF_FIELD = {
    "content": "etag",
    "renamed": "etag",
    "version": "etag",
    "metadata": "metadata",
    "headers": "headers",
    "tags": "tags",
    "owner": "uid",
    "acl": "acl",
}


def carry(world, file, operation, path, **changes):
    """What `file` is at `path` after the operation. For a restore, `file` is that of the moment."""
    cells, empty = {}, File(b"")
    for row, column in TABLE.items():
        for field in row:
            cell = column[COLUMNS.index(operation)]
            if cell == DROP:
                cells[field] = getattr(empty, field)
            elif cell == NEW:
                cells[field] = world.new_time()
            elif cell == DEFAULT:
                cells[field] = world.tree.default_lock(path)
    changed = replace(file, **cells | changes)
    return changed if operation == "restore" else changed.touched()


def copy_of_folder(folder):
    return Folder(mode=folder.mode, uid=folder.uid, gid=folder.gid, user=folder.user, is_implicit=folder.is_implicit)


def check_that_each_field_has_a_row():
    """No door shows that JSON, so this reads its definition."""
    source = (Path(__file__).resolve().parents[2] / "crates/s3/src/store/attributes.rs").read_text()
    definition = re.search(r"struct Attributes \{(.*?)^\}", source, re.S | re.M)[1]
    # A field that serde skips is not in the JSON.
    fields = re.findall(r"(?<!#\[serde\(skip\)\]\n)^    (?:pub\S* )?(\w+):", definition, re.M)
    assert set(fields) == set(ROW_OF_FIELD), f"in only one of `Attributes` and the table: {set(fields) ^ set(ROW_OF_FIELD)}"
    assert set(ROW_OF_FIELD.values()) <= {field for row in TABLE for field in row}
