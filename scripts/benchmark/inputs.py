"""What steps are given: a tree of sources, the same as an archive and as a repository, and a crate."""

import itertools
import json
import os
import pathlib
import shutil
import sys

from .places import HERE, run

# Built with what it stands on (memchr, aho-corasick, regex-syntax, regex-automata).
CRATE = "regex"


def files_below(top):
    for folder, folders, names in os.walk(top):
        folders.sort()
        paths = (pathlib.Path(folder, name) for name in sorted(names))
        yield from (path for path in paths if path.is_file() and not path.is_symlink())


def tree(source, target, count):
    """So many files of `source`. Those that come again get a line more, so that they are new bytes."""
    found = list(itertools.islice(files_below(source), count))
    if not found:
        sys.exit(f"scripts/bench: there are no files in {source}: name others with --tree")
    for number in range(count):
        turn, path = number // len(found), found[number % len(found)]
        copy = target / str(turn) / path.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(path.read_bytes() + b"\n" * turn)


def crate(target):
    """A package that needs the version of `CRATE` that Cairn's own build has fetched."""
    locked = (HERE / "Cargo.lock").read_text().split(f'name = "{CRATE}"\nversion = ')[1]
    version = json.loads(locked.splitlines()[0])
    (target / "src").mkdir(parents=True)
    (target / "src/main.rs").write_text(f'fn main() {{ {CRATE}::Regex::new("a+").unwrap(); }}\n')
    (target / "Cargo.toml").write_text(
        f'[package]\nname = "built"\nedition = "2021"\n[dependencies]\n{CRATE} = "={version}"\n[workspace]\n')
    shutil.copy(HERE / "Cargo.lock", target)
    run("cargo", "fetch", cwd=target)


def make(options, chosen):
    """What the chosen rows need, by the names that their commands use."""
    made = {name: options.work / name for name in ("tree", "tar", "repository", "crate")}
    if {"tree", "git"} & set(chosen):
        tree(options.tree, made["tree"], options.tree_files)
    if "tree" in chosen:
        run("tar", "cf", made["tar"], "-C", options.work, "tree")
    if "git" in chosen:
        git = ["git", "--git-dir", made["repository"], "-c", "gc.auto=0", "-c", "core.compression=1"]
        inside = [*git, "--work-tree", made["tree"], "-c", "user.name=bench", "-c", "user.email=bench@invalid"]
        run(*git, "init", "--bare")
        run(*inside, "add", "--force", "--all")
        run(*inside, "commit", "--quiet", "--message", "sources")
        run(*git, "repack", "-ad", "--window=0")
    if "build" in chosen:
        crate(made["crate"])
    return made
