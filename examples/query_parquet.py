"""Reads a volume's checkpoints with pyarrow, without Cairn.

usage: query_parquet.py VOLUME/checkpoints
"""

import json
import pathlib
import sys

import pyarrow.parquet as pq

folder = pathlib.Path(sys.argv[1])
manifest = json.loads(sorted(folder.glob("manifest-*.json"))[-1].read_text())
base = folder / f"base-{manifest['base']['sequence']:012d}"
for file in manifest["base"]["files"]:
    table = pq.read_table(base / f"{file['table']}.parquet")
    assert table.num_rows == file["rows"], file
    print(f"{file['table']:9} {table.num_rows:6} rows, {table.num_columns} columns")
rows = 0
for file in manifest["deltas"]:
    delta = pq.read_table(folder / f"delta-{file['sequence']:012d}.parquet")
    assert delta.column_names[:2] == ["table", "op"], delta.column_names
    rows += delta.num_rows
print(f"{len(manifest['deltas'])} deltas with {rows} rows")


def newest(table, key):
    rows = {key(row): row for row in pq.read_table(base / f"{table}.parquet").to_pylist()}
    for file in manifest["deltas"]:
        for row in pq.read_table(folder / f"delta-{file['sequence']:012d}.parquet").to_pylist():
            if row["table"] == table:
                rows[key(row[table])] = row[table] if row["op"] == "put" else None
    return [row for row in rows.values() if row]


entries = {}
for row in newest("dentries", lambda row: (row["parent"], row["name"])):
    entries.setdefault(row["parent"], []).append(row["ino"])
# The tables also hold the snapshots, which the root does not lead to.
live, pending = set(), [1]
while pending:
    live.add(pending[-1])
    pending += entries.get(pending.pop(), [])
files = [row for row in newest("inodes", lambda row: row["ino"]) if row["kind"] == "file" and row["ino"] in live]
assert len(files) == manifest["files"], (len(files), manifest["files"])
assert sum(row["size"] for row in files) == manifest["bytes"]
events = folder.parent / "events"
if any(events.glob("*.parquet")):
    table = pq.read_table(events)
    assert str(table.schema.field("time").type) == "timestamp[us, tz=UTC]", table.schema
    print(f"{table.num_rows} sealed events")
print(f"{len(files)} files of {manifest['bytes']} bytes, as the manifest says")
