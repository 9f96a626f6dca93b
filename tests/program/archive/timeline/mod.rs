//! Tests of the one history of restore points, snapshots, the trash and backups.

mod accidents;
mod model;
mod rules;
mod sources;

use std::fs;

use serde_json::Value;

use crate::support::{Mount, Run, Volume, World};

const USAGE: i32 = 2;
const NOT_FOUND: i32 = 3;
const BUSY: i32 = 5;
const DAMAGED: i32 = 6;

/// A mounted volume, with a backup target in the folder `backups`.
struct History<'w> {
    world: &'w World,
    volume: Volume<'w>,
    mount: Mount<'w>,
}

impl<'w> History<'w> {
    fn new(world: &'w World) -> Self {
        let volume = world.volume(&["b"], "min=2,target=2,wait_on=fsync");
        Self { world, mount: volume.mount(), volume }
    }

    /// Like [`Self::new`], with no automatic restore points, which would be nearer than a backup.
    fn without_points(world: &'w World) -> Self {
        let volume = world.volume(&["b"], "min=2,target=2,wait_on=fsync");
        volume.cairn(&["config", "set", "restore_points.interval_s=0"]).ok();
        Self { world, mount: volume.mount(), volume }
    }

    fn json(&self, words: &[&str]) -> Value {
        self.volume.cairn(&[&["--json"], words].concat()).ok().json()
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.mount.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.mount.path(path)).unwrap()
    }

    fn has(&self, path: &str) -> bool {
        self.mount.path(path).symlink_metadata().is_ok()
    }

    fn snapshot(&self, name: &str) {
        self.volume.cairn(&["snapshot", "create", name]).ok();
    }

    /// Backs the volume up, and returns the backup's ID.
    fn back_up(&self, options: &[&str]) -> String {
        let create = [
            "--json",
            "backup",
            "create",
            &self.mount.text(""),
            "--to",
            &self.world.text("backups"),
        ];
        let created = self.world.cairn(&[&create, options].concat()).ok().json();
        created["id"].as_str().unwrap().to_owned()
    }

    /// Runs `cairn backup restore` over the mount.
    fn restore_backup(&self, options: &[&str]) -> Run {
        let restore = [
            "backup",
            "restore",
            "--from",
            &self.world.text("backups"),
            "--to",
            &self.mount.text(""),
        ];
        self.world.cairn(&[&restore, options].concat())
    }

    /// Runs SQL, and leaves the log beside the database as a crash would.
    fn sql(&self, database: &str, statements: &str) -> String {
        let words = [&self.mount.text(database), ".dbconfig no_ckpt_on_close on", statements];
        let output = self.world.run_ok("sqlite3", &words);
        output.lines().skip(1).collect::<Vec<_>>().join("\n")
    }

    /// Deletes the data of all files that are gone, so that only backups have it.
    fn empty_trash(&self) {
        self.volume.cairn(&["sync"]).ok();
        self.volume.cairn(&["checkpoint", "--now"]).ok();
        self.volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    }

    /// Returns the value of `field` in the moment of each version of a path.
    fn versions(&self, path: &str, field: &str) -> Vec<String> {
        let listing = self.json(&["versions", path]);
        let versions = listing["versions"].as_array().unwrap().iter();
        versions.map(|version| version["at"][field].as_str().unwrap().to_owned()).collect()
    }
}
