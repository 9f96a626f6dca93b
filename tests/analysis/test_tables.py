"""Checks `cairn query` and `cairn inventory` against DuckDB, Polars and pandas.

tests/program/cli/tables.rs runs each test in a home directory with the volume `volume`, which is
mounted at `mnt` and has the backends `b` and `c`.
"""

import collections
import csv
import json
import os
import random
import re
import subprocess
import unittest
from pathlib import Path

import duckdb
import pandas
import polars

CAIRN = os.environ["CAIRN_BIN"]
DOCS = Path(__file__).parents[2] / "src/docs"
MOUNT = Path("mnt")

# The columns that both engines type alike, by table.
NUMBERS = {
    "files": ["size", "mode", "uid", "ino"],
    "paths": ["ino"],
    "inodes": ["ino", "size", "nlink", "parent", "mode"],
    "dentries": ["parent", "ino", "cookie"],
    "xattrs": ["ino"],
    "contents": ["size", "refs", "target", "blocks"],
    "copies": [],
}
TEXTS = {
    "files": ["path", "cid"],
    "paths": ["path", "kind"],
    "inodes": ["kind", "content"],
    "dentries": ["name_text", "kind"],
    "xattrs": ["name_text"],
    "contents": ["cid", "pin"],
    "copies": ["cid", "backend"],
}
KEYS = {
    "cid": ["files", "contents", "copies"],
    "ino": ["files", "paths", "inodes", "dentries", "xattrs"],
}
VIEWS = """
    CREATE TABLE paths AS WITH RECURSIVE walk(path, ino, kind) AS (
        SELECT name_text, ino, kind FROM dentries WHERE parent = 1
        UNION ALL
        SELECT path || '/' || name_text, d.ino, d.kind FROM walk, dentries d WHERE d.parent = walk.ino
    ) SELECT * FROM walk;
    CREATE TABLE files AS SELECT path, size, content AS cid, mode, uid, gid, ino
        FROM paths JOIN inodes USING (ino) WHERE paths.kind = 'file';
"""


def cairn(*words):
    done = subprocess.run([CAIRN, *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, (words, done.stderr)
    return done.stdout


def query(sql):
    found = json.loads(cairn("--json", "query", sql, "mnt", "--limit", "10000"))
    assert not found["more"], sql
    return [tuple(row) for row in found["rows"]]


def settle():
    cairn("sync", "mnt")
    cairn("heal", "mnt", "--wait")


def plant(rng):
    for number in range(30):
        path = MOUNT / rng.choice(["a", "a/b", "c"]) / f"f{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"x" * rng.randrange(12))
        path.chmod(rng.choice([0o600, 0o644]))
        if number % 5 == 0:
            os.setxattr(path, f"user.n{number % 2}", b"v")
        if number % 7 == 0:
            os.link(path, MOUNT / f"link{number}")
    (MOUNT / "symlink").symlink_to("a")


def generate(rng):
    """Returns a join, of which often nothing but the key is read from one side."""
    key = rng.choice(list(KEYS))
    left, right = rng.choice(KEYS[key]), rng.choice(KEYS[key])
    spelled = rng.choice([right, right.upper(), f'"{right}"'])
    kind = rng.choice(["JOIN", "LEFT JOIN"])
    source = rng.choice(
        [
            f"{left} a {kind} {spelled} b USING ({key})",
            f"{left} a {kind} {spelled} b ON a.{key} = b.{key}",
            f"(SELECT * FROM {left}) a {kind} (SELECT {key} FROM {spelled}) b USING ({key})",
            f"{left} a NATURAL {kind} (SELECT {key} FROM {spelled}) b",
            f"{left} a, {spelled} b",
        ]
    )
    column = rng.choice(NUMBERS[left] + TEXTS[left])
    conditions = [
        "true",
        f"a.{column} IS NOT NULL",
        f"a.{key} IN (SELECT {key} FROM {rng.choice(KEYS[key])})",
        f"NOT EXISTS (SELECT 1 FROM {rng.choice(KEYS[key])} c WHERE c.{key} = a.{key})",
        *[f"a.{name} % 3 = {rng.randrange(3)}" for name in NUMBERS[left]],
        *[f"a.{name} > 'c'" for name in TEXTS[left]],
    ]
    rest = f"FROM {source} WHERE {rng.choice(conditions)}"
    return rng.choice(
        [
            f"SELECT count(*) {rest}",
            f"SELECT DISTINCT a.{column} {rest}",
            f"SELECT a.{column}, count(*) {rest} GROUP BY 1 HAVING count(*) > {rng.randrange(3)}",
            f"SELECT min(a.{column}), max(a.{column}), count(DISTINCT a.{key}) {rest}",
        ]
    )


class Tables(unittest.TestCase):
    def test_generated_queries(self):
        rng = random.Random(int(os.environ["CAIRN_SEED"]))
        plant(rng)
        cairn("snapshot", "create", "saved", "--path", "mnt")
        (MOUNT / "link0").unlink()
        settle()

        # The checkpoint is written by other code than the query's tables.
        cairn("checkpoint", "--base", "mnt")
        base = max(Path("volume/checkpoints").glob("base-*"))
        duck = duckdb.connect()
        for table in ["inodes", "dentries", "xattrs", "contents", "copies"]:
            duck.execute(f"CREATE TABLE {table} AS FROM '{base}/{table}.parquet'")
        # Inode 0 holds the volume's own notes, which queries leave out.
        duck.execute("DELETE FROM xattrs WHERE ino = 0")
        duck.execute(VIEWS)

        answered = 0
        for number in range(int(os.environ["QUERIES"])):
            sql = generate(rng)
            expected = collections.Counter(duck.execute(sql).fetchall())
            self.assertEqual(collections.Counter(query(sql)), expected, sql)
            answered += bool(expected)
            if number % 10 == 0:
                cairn("query", sql, "mnt", "-o", "result.parquet")
                saved = duck.execute("FROM 'result.parquet'").fetchall()
                self.assertEqual(collections.Counter(saved), expected, sql)
        self.assertGreater(answered, number // 2)

        mixed = """WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 30000)
                   SELECT i, i, iif(i < 30000, i, 0.5), iif(i < 30000, i, 'a'), x'ff', NULL FROM n"""
        cairn("query", mixed, "mnt", "-o", "mixed.parquet")
        rows = polars.read_parquet("mixed.parquet").rows()
        self.assertEqual((len(rows), rows[0]), (30000, (1, 1, 1.0, "1", b"\xff", None)))
        cairn("query", "SELECT size FROM files WHERE false", "mnt", "-o", "none.parquet")
        self.assertEqual(duck.execute("SELECT sum(size) FROM 'none.parquet'").fetchall(), [(None,)])

    def test_inventory(self):
        plant(random.Random(1))
        odd = ["=HYPERLINK(A1)", '-quote"d,\nline', "'apostrophe", os.fsdecode(b"latin-\xe9"), r"latin-\xe9"]
        for name in odd:
            (MOUNT / name).write_text("odd")
        os.utime(MOUNT / odd[0], ns=(0, -1_500_000_000))
        os.utime(MOUNT / odd[1], (0, 10**12))
        with open(MOUNT / "future", "wb", buffering=0) as file:
            file.write(b"dated before its commit")
            os.utime(file.fileno(), (0, 13_580_000_000))
        os.mkfifo(MOUNT / "pipe")
        cairn("snapshot", "create", "before", "--path", "mnt")
        (MOUNT / "later").write_text("later")
        settle()

        cairn("inventory", "mnt", "-o", "files.parquet")
        rows = {row["path"]: row for row in polars.read_parquet("files.parquet").to_dicts()}
        paths = [path for path in MOUNT.rglob("*") if not path.parts[1].startswith(".")]
        self.assertEqual(len(rows), len(paths))
        for path in paths:
            row = rows[str(path.relative_to(MOUNT)).replace("\\", "\\\\").replace("\udce9", r"\xe9")]
            found = path.lstat()
            self.assertEqual(
                [row[name] for name in ["mode", "uid", "gid", "ino", "links"]],
                [found.st_mode & 0o7777, found.st_uid, found.st_gid, found.st_ino, found.st_nlink],
            )
            if row["kind"] == "file":
                self.assertEqual(row["size"], found.st_size)
                self.assertEqual(row["cid"], os.getxattr(path, "user.cairn.cid").decode())
                self.assertEqual(row["good_copies"], 3 if found.st_size else None)
        self.assertEqual(rows[odd[0]]["modified"].timestamp(), -1.5)
        self.assertIsNone(rows[odd[1]]["modified"])
        self.assertEqual(rows["future"]["modified"].year, 2400)
        self.assertLessEqual(rows["future"]["changed"], rows["later"]["changed"])
        self.assertEqual(rows["symlink"]["link_target"], "a")
        self.assertEqual({copy["backend"] for copy in rows["later"]["copies"]}, {"local", "b", "c"})
        self.assertEqual(set(pandas.read_parquet("files.parquet")["path"]), set(rows))

        self.assertEqual({path for (path,) in query("SELECT path FROM paths")}, set(rows))

        def cids(name):
            return dict(duckdb.sql(f"SELECT path, cid FROM '{name}'").fetchall())

        expected = {path: row["cid"] for path, row in rows.items()}
        cairn("inventory", "--from", str(Path("b").absolute()), "-o", "backend.parquet")
        self.assertEqual(cids("backend.parquet"), expected)
        cairn("inventory", "mnt", "--at", "before", "-o", "before.parquet")
        self.assertEqual(set(expected) - set(cids("before.parquet")), {"later"})
        cairn("inventory", "mnt/a/b", "-o", "part.parquet")
        self.assertEqual(set(cids("part.parquet")), {path for path in rows if path.startswith("a/b")})

        cairn("inventory", "mnt", "-o", "files.CSV")
        with open("files.CSV", newline="", encoding="utf-8") as file:
            cells = [row["path"] for row in csv.DictReader(file)]
        self.assertFalse([cell for cell in cells if cell[0] in "=+-@"])
        self.assertEqual({cell.removeprefix("'") for cell in cells}, set(rows))
        self.assertEqual(len(duckdb.read_csv("files.CSV")), len(rows))
        self.assertEqual(len(polars.read_csv("files.CSV")), len(pandas.read_csv("files.CSV")))

    def test_manual(self):
        for name, text in [("old/same", "twice"), ("old/too", "twice"), ("new/one", "1")]:
            (MOUNT / name).parent.mkdir(exist_ok=True)
            (MOUNT / name).write_text(text)
        settle()
        cairn("inventory", "mnt", "-o", "before.parquet")
        cairn("queue", "pause", "mnt", "--backend", "c")
        (MOUNT / "new/two").write_text("four")
        cairn("sync", "mnt")
        cairn("inventory", "mnt", "-o", "files.parquet")

        guide = (DOCS / "guide/inventory.md").read_text()
        answers = [duckdb.sql(sql).fetchall() for sql in re.findall(r"```sql\n(.*?)```", guide, re.DOTALL)]
        self.assertEqual(
            answers,
            [
                [("new/two", 4, 2, 3)],
                [("b", 4, 15), ("c", 3, 11), ("local", 4, 15)],
                [(5, ["old/same", "old/too"])],
                [("new", 4)],
            ],
        )

        pages = [page.read_text() for page in DOCS.rglob("*.md")]
        examples = {sql for page in pages for sql in re.findall(r'cairn query "([^"]+)"', page)}
        self.assertGreater(len(examples), 4)
        for sql in examples:
            # Only the search for bad copies finds nothing in this volume.
            self.assertEqual(bool(query(sql)), "'stale'" not in sql, sql)


if __name__ == "__main__":
    unittest.main()
