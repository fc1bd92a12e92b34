"""A restore gives SQLite a state that was committed, or it refuses."""

import contextlib
import sqlite3
import unittest

import sites
from sites import servers


def states(mode):
    """The files of a database whose rows have the value 1, then 2, and then in a transaction that a crash ends."""
    folder = servers.local_tree({})

    def files():
        return {path.name: path.read_bytes() for path in folder.iterdir() if not path.name.endswith("-shm")}

    def connection():
        opened = sqlite3.connect(folder / "db", isolation_level=None)
        opened.executescript(f"pragma journal_mode={mode}; pragma cache_size=5")
        return contextlib.closing(opened)

    rows = "with recursive n(i) as (select 1 union all select i + 1 from n limit 200) select 1 v, randomblob(900) b from n"
    for statement in (f"create table t as {rows}", "update t set v = 2"):
        with connection() as database:
            database.execute(statement)
        yield files()
    with connection() as database:
        database.executescript("update t set v = 3" if mode == "wal" else "begin; update t set v = 9")
        yield files()


class Databases(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.site = sites.Server()

    def values(self, folder):
        copy = servers.local_tree(self.site.tree(folder))
        with contextlib.closing(sqlite3.connect(copy / "db")) as database:
            return database.execute("select v, count(*) from t group by v").fetchall()

    def test_a_crashed_database_is_restored_only_with_its_log_or_journal(self):
        site = self.site
        for mode, beside, committed in [("delete", "db-journal", 2), ("persist", "db-journal", 2), ("wal", "db-wal", 3)]:
            top = f"/{mode}"
            first, second, crashed = states(mode)
            site.minfs("mkdir", top)
            for name, files in [("first", first), ("second", second), ("crashed", crashed)]:
                for file in files if name == "crashed" else ["db"]:
                    site.put(f"{top}/{file}", files[file])
                site.minfs("snapshot", "create", f"{mode}-{name}")
            for more in (["--at", f"{mode}-first"], ["--at", f"{mode}-crashed", "--to", "/copy"]):
                self.assertEqual(site.attempt("restore", f"{top}/db", *more).returncode, 5, (mode, more))

            site.minfs("restore", "--at", f"{mode}-first", "--in-place", top)
            self.assertEqual(self.values(top), [(1, 200)], mode)
            self.assertIn(beside.encode(), site.attempt("restore", "--at", f"{mode}-crashed", f"{top}/db").stderr)
            site.minfs("restore", "--at", f"{mode}-crashed", "--missing", top)
            self.assertEqual(self.values(top), [(1, 200)], mode)
            site.minfs("restore", "--at", f"{mode}-crashed", "--in-place", top)
            self.assertEqual(self.values(top), [(committed, 200)], mode)

    def test_the_journal_of_the_next_transaction_is_no_obstacle(self):
        _, second, crashed = states("delete")
        self.site.minfs("mkdir", "/next")
        for name, content in [("db", second["db"]), ("db-journal", crashed["db-journal"]), ("db", b"the next commit")]:
            self.site.put(f"/next/{name}", content)
        self.site.minfs("rm", "/next/db-journal")
        self.site.minfs("restore", "/next/db")
        self.assertEqual(self.values("/next"), [(2, 200)])

    def test_a_file_that_only_has_such_a_name_is_no_journal(self):
        for name, content in [("travel", "old"), ("travel", "new"), ("travel-journal", "Monday")]:
            self.site.put(f"/{name}", content)
        self.site.minfs("restore", "/travel")
        self.assertEqual(self.site.minfs("cat", "/travel"), b"old")
