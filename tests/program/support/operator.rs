//! Operator actions that create several directories for one volume: copy, restore and recover.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Mount, Run, Volume, World, content, run};

impl World {
    /// Returns a handle to a volume directory, which need not exist yet.
    pub fn folder(&self, name: &str) -> Volume<'_> {
        Volume { world: self, dir: self.path(name) }
    }

    /// Leaves a directory backend with one copy of each checkpoint.
    pub fn remove_second_copies(&self, backend: &str) {
        self.run_ok("find", &[&format!("{backend}/packs"), "-name", "*-second*", "-delete"]);
    }

    /// Recovers from a directory backend into a new folder.
    pub fn recover(&self, backend: &str, folder: &str) -> (Volume<'_>, Run) {
        let volume = self.folder(folder);
        let run = volume.cairn(&["recover", "--from", &self.backend_url(backend)]).ok();
        (volume, run)
    }

    /// Like [`Self::recover`], from a backend that lacks an acknowledged write.
    pub fn recover_mixed(&self, backend: &str, folder: &str) -> (Volume<'_>, Run) {
        let volume = self.folder(folder);
        let run = volume.cairn(&["recover", "--from", &self.backend_url(backend)]);
        (volume, run.fails(6, &["mixes moments"]))
    }

    /// Like [`Self::recover`], after it has moved the backends `lost` out of reach. A recovered
    /// volume would otherwise read from all the backends that its settings name.
    pub fn recover_without(&self, lost: &[&str], backend: &str, folder: &str) -> Volume<'_> {
        for name in lost {
            fs::rename(self.path(name), self.path(&format!("{name}.lost"))).unwrap();
        }
        self.recover(backend, folder).0
    }

    /// Copies `from` to `to` with `cp -a`.
    pub fn copy(&self, from: &str, to: &str) {
        let mut command = self.command("cp");
        command.args(["-a", from, to]);
        run(command, Duration::from_mins(1)).ok();
    }

    /// Replaces `name` with `backup`.
    pub fn restore(&self, name: &str, backup: &str) {
        fs::remove_dir_all(self.path(name)).unwrap();
        fs::rename(self.path(backup), self.path(name)).unwrap();
    }
}

impl<'w> Volume<'w> {
    /// Mounts at a mountpoint that is named after the folder, so that several can be mounted.
    pub fn mount_apart(&self, words: &[&str]) -> (Mount<'w>, Run) {
        let at = self.dir.with_extension("mnt");
        fs::create_dir_all(&at).unwrap();
        let run = self.cairn(&[&["mount", at.to_str().unwrap()], words].concat()).ok();
        (Mount { world: self.world, volume: self.dir.clone(), at, mounted: true }, run)
    }

    pub fn set(&self, settings: &[&str]) {
        self.cairn(&[&["config", "set"], settings].concat()).ok();
    }

    /// Turns off the restore points before bursts, from the next mount on. They keep deleted data
    /// and cost requests, at times that depend on the machine's speed.
    pub fn disable_burst_points(&self) {
        self.set(&["restore_points.quiet_s=0"]);
    }

    /// Returns the kinds of the safety conditions in the status.
    pub fn conditions(&self) -> Vec<String> {
        let status = self.status();
        let conditions = status["safety"]["conditions"].as_array().unwrap();
        conditions.iter().map(|one| one["kind"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns the alarm with this subject, if it is raised.
    pub fn alarm(&self, subject: &str) -> Option<serde_json::Value> {
        let status = self.status();
        status["alarms"].as_array().unwrap().iter().find(|one| one["subject"] == subject).cloned()
    }
}

impl<'w> Mount<'w> {
    /// Takes ownership of the mount that `cairn adopt` has made.
    pub fn adopted(volume: &Volume<'w>, at: PathBuf) -> Self {
        Self { world: volume.world, volume: volume.dir.clone(), at, mounted: true }
    }

    /// Writes numbered file `n` and calls `fsync`.
    pub fn try_write(&self, n: usize) -> std::io::Result<()> {
        let mut file = fs::File::create(self.path(&format!("f{n}")))?;
        file.write_all(&content(n))?;
        file.sync_all()
    }

    /// Asserts that the mount has exactly these numbered files.
    #[track_caller]
    pub fn assert_files(&self, numbers: &[usize]) {
        assert_eq!(fs::read_dir(&self.at).unwrap().count(), numbers.len());
        for n in numbers {
            assert!(fs::read(self.path(&format!("f{n}"))).unwrap() == content(*n), "f{n}");
        }
    }
}

/// Returns whether a directory backend stores the single block of numbered file `n`.
pub fn has_block_of(backend: &Path, n: usize) -> bool {
    let name = cairnfs_base::types::cid::of_raw(&content(n)).to_string();
    let shard = &name[name.len() - 3..name.len() - 1];
    backend.join("blocks").join(shard).join(&name).exists()
}
