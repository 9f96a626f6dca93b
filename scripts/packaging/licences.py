#!/usr/bin/env python3
"""Prints the licence and notice files of the crates in the binary. Equal texts are printed once."""

import json
import subprocess
from collections import defaultdict
from pathlib import Path

NAMES = ("licen", "copying", "copyright", "notice", "unlicense")


def cargo(*words: str) -> str:
    return subprocess.run(["cargo", *words, "--locked"], check=True, stdout=subprocess.PIPE, text=True).stdout


def notices(folder: Path) -> list[Path]:
    """Includes those of bundled C libraries, which are one folder further down."""
    found = [*folder.glob("*"), *folder.glob("*/*")]
    return sorted(path for path in found if path.name.lower().startswith(NAMES) and path.suffix != ".rs" and path.is_file())


def main() -> None:
    tree = cargo("tree", "--edges", "normal,no-proc-macro", "--prefix", "none", "--format", "{p}")
    linked = {" ".join(line.split()[:2]) for line in tree.splitlines()}
    version = subprocess.run(["rustc", "-vV"], check=True, stdout=subprocess.PIPE, text=True).stdout
    host = version.split("host: ")[1].split()[0]
    users: dict[str, list[str]] = defaultdict(list)
    print("The binary contains these crates:\n")
    for package in json.loads(cargo("metadata", "--format-version", "1", "--filter-platform", host))["packages"]:
        name = f"{package['name']} v{package['version']}"
        if name in linked and package["source"]:
            print(f"  {name}: {package['license'] or 'see below'}")
            for path in notices(Path(package["manifest_path"]).parent):
                users[path.read_text(errors="replace").strip()].append(name)
    for text, names in users.items():
        print(f"\n{'=' * 79}\n{', '.join(dict.fromkeys(names))}\n\n{text}")


if __name__ == "__main__":
    main()
