//! Runs git, `SQLite`, saves by rename, renames and clock changes at random, saves states in every
//! way, and restores files and folders from them.
//!
//! A restore that succeeds must give the saved state, apart from the newer names that it may keep.
//! One that is refused must change nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fastrand::Rng;

use super::{BUSY, History, NOT_FOUND, USAGE};
use crate::support::{
    Entry, Run, World, difference, faketime_library, require_programs, run, seed, sized, snapshot,
};

const DATABASE: &str = "work/db/app.db";
const NOTE: &str = "work/docs/note";
const RESTORED_PATHS: [&str; 6] = ["work", "work/repo", "work/db", "work/docs", DATABASE, NOTE];
const SOURCES: [&str; 3] = ["point", "snapshot", "backup"];

/// Entries by their paths from the root of the volume.
type Tree = BTreeMap<PathBuf, Entry>;

#[derive(Clone)]
struct Saved {
    name: String,
    source: &'static str,
    tree: Tree,
}

/// Reads the tree at `top` as if it were at `path`, without the grouping of hard links.
fn tree_at(top: &Path, path: &str) -> Tree {
    let entries = snapshot(top).into_iter();
    let moved = |(below, entry): (PathBuf, Entry)| {
        (
            Path::new(path).join(below).components().collect(),
            Entry { same_as: PathBuf::new(), ..entry },
        )
    };
    entries.map(moved).collect()
}

/// Returns whether a restore of `top` covers `path`.
fn covers(top: &str, path: &Path) -> bool {
    path.starts_with(top) || (top == DATABASE && path.to_string_lossy().starts_with(DATABASE))
}

fn part_of(tree: &Tree, is_wanted: impl Fn(&Path) -> bool) -> Tree {
    tree.iter()
        .filter(|(path, _)| is_wanted(path))
        .map(|(path, entry)| (path.clone(), entry.clone()))
        .collect()
}

struct Model<'w> {
    history: History<'w>,
    random: Rng,
    saved: Vec<Saved>,
    /// Makes every name and content unique.
    step: u32,
    /// The sources that a restore has succeeded from, and the kinds of refusal.
    seen: BTreeSet<&'static str>,
}

impl Model<'_> {
    fn tree(&self) -> Tree {
        tree_at(&self.history.mount.path("work"), "work")
    }

    fn git(&self, arguments: &str) {
        let identity = "-c user.name=test -c user.email=test@example.org -c gc.auto=0 -c maintenance.auto=false";
        let words = format!("-C {} {identity} {arguments}", self.history.mount.text("work/repo"));
        self.history.world.run_ok("git", &words.split(' ').collect::<Vec<_>>());
    }

    /// Returns one of the files in `work/docs` that get renamed.
    fn wandering_file(&self) -> String {
        let is_wandering = |path: &String| path.starts_with("work/docs/name-");
        self.tree().keys().map(|path| path.display().to_string()).rfind(is_wandering).unwrap()
    }

    fn work(&mut self, kind: u32) {
        self.step += 1;
        let Self { history, step, .. } = &*self;
        let path = |name: &str| history.mount.path(name);
        match kind {
            0 => {
                history.write(&format!("work/repo/file-{}", step % 3), &format!("line {step}"));
                self.git("add -A");
                self.git(&format!("commit -q -m {step}"));
            }
            1 => self.git("gc -q"),
            2 => drop(history.sql(
                DATABASE,
                "insert into t select randomblob(3000) from generate_series(1, 20)",
            )),
            3 => drop(history.world.run_ok(
                "sqlite3",
                &[&history.mount.text(DATABASE), "delete from t where rowid % 3 = 0"],
            )),
            4 => {
                history.write("work/docs/note.new", &format!("note {step}"));
                fs::rename(path("work/docs/note.new"), path(NOTE)).unwrap();
            }
            _ => {
                let new_name = format!("work/docs/name-{step:04}");
                fs::rename(path(&self.wandering_file()), path(&new_name)).unwrap();
                history.write(&new_name, &format!("wanderer {step}"));
            }
        }
    }

    fn save(&mut self, source: &'static str) {
        self.step += 1;
        let tree = self.tree();
        let history = &self.history;
        let name = match source {
            "point" => {
                history.json(&["schedule", "run", "point"])["detail"].as_str().unwrap().to_owned()
            }
            "backup" => history.back_up(&[]),
            _ => {
                history.snapshot(&format!("snapshot-{}", self.step));
                format!("snapshot-{}", self.step)
            }
        };
        self.saved.push(Saved { name, source, tree });
    }

    /// Mounts the volume again with another date, which is hours before or after the true one.
    fn with_other_clock(mut self) -> Self {
        let History { world, volume, mount } = self.history;
        let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
        command.args(["mount", &mount.text(""), "--volume", &volume.text()]);
        command
            .env("LD_PRELOAD", faketime_library())
            .env("FAKETIME", format!("{:+}h", self.random.i32(-5..=5)));
        command.envs([("DONT_FAKE_MONOTONIC", "1"), ("NO_FAKE_STAT", "1")]);
        mount.umount().ok();
        run(command, Duration::from_mins(2)).ok();
        self.history = History { world, mount: volume.mounted(), volume };
        self
    }

    /// Returns whether a restore was refused, and checks that it has then changed nothing.
    fn is_refused(&mut self, restore: &Run, before: &Tree) -> bool {
        match restore.code {
            0 => return false,
            USAGE if restore.stderr.contains("--keep-newer") => self.seen.insert("choice"),
            BUSY => self.seen.insert("open file"),
            _ => panic!("the restore has failed: {}", restore.stderr),
        };
        assert_eq!(difference(before, &self.tree()), [""; 0], "{}", restore.stderr);
        true
    }

    fn restore_in_place(&mut self, saved: &Saved, path: &str) {
        let choice = *self.random.choice(&["", "", "--delete", "--keep-newer"]).unwrap();
        let open_file = (self.random.u32(..4) == 0)
            .then(|| fs::File::options().append(true).open(self.history.mount.path(NOTE)));
        let before = self.tree();
        let mut options = vec!["--at", &saved.name, choice];
        options.retain(|word| !word.is_empty());
        let restore = if saved.source == "backup" && self.random.bool() {
            self.history.restore_backup(
                &[&["--on-conflict", "overwrite", "--include", path], &options[..]].concat(),
            )
        } else {
            self.history.volume.cairn(&[&["restore", path], &options[..]].concat())
        };
        drop(open_file);
        println!("restore {path} {options:?}: {} {}", restore.code, restore.stdout);
        if self.is_refused(&restore, &before) {
            return;
        }

        let after = self.tree();
        let is_newer = |name: &Path| !saved.tree.contains_key(name) && !covers(DATABASE, name);
        let expected = part_of(&saved.tree, |name| covers(path, name));
        let replaces_files = expected
            .iter()
            .any(|(name, old)| before.get(name).is_some_and(|new| new.content != old.content));
        let keeps_newer = choice == "--keep-newer" || (choice.is_empty() && !replaces_files);
        let mut expected = expected;
        expected
            .extend(part_of(&before, |name| keeps_newer && covers(path, name) && is_newer(name)));
        assert_eq!(difference(&expected, &part_of(&after, |name| covers(path, name))), [""; 0]);

        let is_elsewhere = |name: &Path| !covers(path, name) && !Path::new(path).starts_with(name);
        assert_eq!(
            difference(&part_of(&before, is_elsewhere), &part_of(&after, is_elsewhere)),
            [""; 0]
        );
        self.git("fsck --strict --no-dangling");
        assert_eq!(self.history.sql(DATABASE, "pragma integrity_check"), "ok");
        self.seen.insert(saved.source);

        // The state before the restore is one more that can be restored.
        if let Some((_, undo)) = restore.stdout.split_once(" --at ") {
            let name = undo.split_whitespace().next().unwrap().to_owned();
            if self.saved.iter().all(|known| known.name != name) {
                self.saved.push(Saved { name, source: "undo", tree: before });
            }
        }
    }

    fn restore_copy(&mut self, saved: &Saved, path: &str) {
        self.step += 1;
        let History { world, mount, .. } = &self.history;
        let name = format!("copy-{}", self.step);
        let to = if self.random.bool() { mount.text(&name) } else { world.text(&name) };
        world.cairn(&["restore", &mount.text(path), "--at", &saved.name, "--to", &to]).ok();
        let expected = part_of(&saved.tree, |name| name.starts_with(path));
        assert_eq!(difference(&expected, &tree_at(Path::new(&to), path)), [""; 0]);
    }

    /// Restores a file under its present name, from a state in which it may have had another.
    fn restore_renamed(&mut self, saved: &Saved) {
        let path = self.wandering_file();
        let before = self.tree();
        let restore = self.history.volume.cairn(&["--json", "restore", &path, "--at", &saved.name]);
        // A file that an earlier restore has made anew has no history under another name.
        if restore.code == NOT_FOUND && !saved.tree.contains_key(Path::new(&path)) {
            return assert_eq!(difference(&before, &self.tree()), [""; 0]);
        }

        let report = restore.ok().json();
        let former_path =
            report["former_path"].as_str().map_or(path.as_str(), |former| &former[1..]);
        assert!(former_path.starts_with("work/docs/name-"), "{report}");
        assert_eq!(self.tree()[Path::new(&path)], saved.tree[Path::new(former_path)]);
    }

    fn restore_from_trash(&mut self) {
        self.step += 1;
        let history = &self.history;
        let path = format!("brief-{}", self.step);
        history.write(&path, &format!("{path:100}"));
        history.volume.cairn(&["checkpoint", "--now"]).ok();
        let expected = snapshot(&history.mount.path(&path));
        fs::remove_file(history.mount.path(&path)).unwrap();
        history.volume.cairn(&["restore", &path, "--at", "trash"]).ok();
        assert_eq!(difference(&expected, &snapshot(&history.mount.path(&path))), [""; 0]);
        self.seen.insert("trash");
    }

    fn restore(&mut self) {
        // An undo point may expire, so only a recent one is chosen.
        let recent = self.saved.len().saturating_sub(2);
        let candidates = self
            .saved
            .iter()
            .enumerate()
            .filter(|(position, saved)| saved.source != "undo" || *position >= recent);
        let (_, saved) = self.random.choice(candidates.collect::<Vec<_>>()).unwrap();
        let saved = saved.clone();
        let path = self.random.choice(RESTORED_PATHS).unwrap();
        match self.random.u32(..8) {
            0 => self.restore_copy(&saved, path),
            1 => self.restore_renamed(&saved),
            _ => self.restore_in_place(&saved, path),
        }
    }

    fn check_order(&self) {
        let created: Vec<&str> = self
            .saved
            .iter()
            .filter(|saved| saved.source != "undo")
            .map(|saved| saved.name.as_str())
            .collect();
        let mut listed = self.history.versions("work", "name");
        listed.retain(|name| created.contains(&name.as_str()));
        assert_eq!(listed, created);
    }
}

#[test]
fn restore_gives_the_saved_state_or_changes_nothing() {
    require_programs(&["git", "sqlite3"]);
    let world = World::mountable();
    let history = History::new(&world);
    let schedule = "schedule add point snapshot --every 30d --keep-last 1000";
    history.volume.cairn(&schedule.split(' ').collect::<Vec<_>>()).ok();
    for path in ["work/repo/readme", "work/db/readme", NOTE, "work/docs/name-0000"] {
        history.write(path, path);
    }
    history.sql(DATABASE, "pragma journal_mode=wal; create table t(v); create index i on t(v)");

    let random = Rng::with_seed(seed());
    let mut model = Model { history, random, saved: Vec::new(), step: 0, seen: BTreeSet::new() };
    model.git("init -q --template=");
    model.work(0);

    // It goes on until every source and every refusal has occurred.
    let required = BTreeSet::from(["point", "snapshot", "backup", "trash", "choice", "open file"]);
    for round in 0.. {
        if round >= sized(12, 150) && model.seen.is_superset(&required) {
            break;
        }
        assert!(round < 200, "only {:?} have occurred", model.seen);

        for source in [None, Some(SOURCES[round % SOURCES.len()]), None] {
            let kind = model.random.u32(..6);
            model.work(kind);
            source.inspect(|source| model.save(source));
        }
        (0..4).for_each(|_| model.restore());
        if round % 4 == 1 {
            model.restore_from_trash();
            model = model.with_other_clock();
        }
    }

    model.check_order();
    model.history.volume.cairn(&["fsck", "--deep"]).ok();
}
