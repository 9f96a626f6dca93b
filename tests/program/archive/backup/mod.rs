//! Tests of `cairn backup`.

mod bit_rot;
mod damage;
mod intent;
mod model;
mod mounted;
mod plaintext;
mod remembered;
mod restore;
mod retention;
mod series;
mod targets;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::support::{Mount, Mounted, Run, World, difference, snapshot};

/// A mounted volume, and a backup target with the options that open it.
struct Site<'w> {
    world: &'w World,
    mount: Mount<'w>,
    target: String,
    keys: Vec<String>,
}

impl<'w> Site<'w> {
    /// Mounts a volume with the empty directory `tree`. The target is the directory `target`.
    fn new(world: &'w World) -> Self {
        let mount = world.mount_new_volume(&[]);
        fs::create_dir(mount.path("tree")).unwrap();
        Self { world, mount, target: world.text("target"), keys: Vec::new() }
    }

    fn tree(&self) -> PathBuf {
        self.mount.path("tree")
    }

    fn write(&self, name: &str, data: &[u8]) {
        let path = self.tree().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, data).unwrap();
    }

    fn backup(&self, words: &[&str]) -> Run {
        let keys: Vec<&str> = self.keys.iter().map(String::as_str).collect();
        self.world.cairn(&[&["--json", "backup"], words, &keys].concat())
    }

    fn try_create(&self, options: &[&str]) -> Run {
        self.backup(
            &[&["create", &self.mount.text("tree"), "--to", &self.target], options].concat(),
        )
    }

    fn create(&self, options: &[&str]) -> Value {
        self.try_create(options).ok().json()
    }

    /// Runs a command that takes `--from`.
    fn run(&self, words: &[&str]) -> Run {
        self.backup(&[words, &["--from", &self.target]].concat())
    }

    fn restore(&self, to: &str, options: &[&str]) -> Run {
        self.run(&[&["restore", "--to", &self.world.text(to)], options].concat())
    }

    fn ids(&self) -> Vec<String> {
        self.run(&["ls"]).ok().json()["backups"].as_array().unwrap().iter().map(id).collect()
    }

    /// Returns the files of one folder of a directory target, oldest first.
    fn objects(&self, folder: &str, containing: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(Path::new(&self.target).join(folder)).unwrap();
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.retain(|path| path.file_name().unwrap().to_str().unwrap().contains(containing));
        paths.sort();
        paths
    }

    #[track_caller]
    fn assert_restores(&self, to: &str) {
        self.restore(to, &[]).ok();
        assert_same(&self.tree(), &self.world.path(to));
    }
}

fn id(backup: &Value) -> String {
    backup["id"].as_str().unwrap().to_owned()
}

/// Returns the paths of a list of problems.
fn paths(problems: &Value) -> Vec<&str> {
    let first = problems["first"].as_array().unwrap();
    first.iter().map(|problem| problem["path"].as_str().unwrap()).collect()
}

fn flip_middle_byte(path: &Path) {
    let mut data = fs::read(path).unwrap();
    let middle = data.len() / 2;
    data[middle] ^= 0x10;
    fs::write(path, data).unwrap();
}

#[track_caller]
fn assert_same(a: &Path, b: &Path) {
    assert_eq!(difference(&snapshot(a), &snapshot(b)), [""; 0]);
}
