//! A volume's backup log, in the folder `backup-log`. It records the last backup, the last
//! drill (a trial restore), the latest work on each target, the disk of each directory target, the
//! damage that was found in a target, and the targets whose object locks the volume renews.

use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use cairnfs_archive::backup::Location;
use cairnfs_backends::mount_point_of;
use cairnfs_base::runtime::{if_exists, replace_file};
use cairnfs_base::types::error::{Result, failed, not_found};
use cairnfs_base::types::{cid, hex, printable};
use cairnfs_volume::protocol::operations::backup::BackupRecord;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const LAST_BACKUP_FILE: &str = "backup.json";
const LAST_DRILL_FILE: &str = "drill.json";
/// The number of good backups that are recorded per target, in case the newest are found damaged.
const RECORDED_BACKUPS: usize = 64;

/// The latest work on one target.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TargetActivity {
    /// The volume's latest complete backups, oldest first.
    pub backups: Vec<BackupRecord>,
    /// When the last verification ended (RFC 3339).
    pub verified: Option<String>,
    /// When the last drill ended (RFC 3339).
    pub drilled: Option<String>,
}

/// The folder of a volume's backup log, which has one small file for each record.
pub struct BackupLog {
    folder: PathBuf,
}

/// Returns the name of the record that holds the mountpoint of a directory target's disk.
fn target_record_name(target: &Path) -> String {
    format!("target-{}", hex(&cid::sha256(target.as_os_str().as_bytes())[..16]))
}

/// Returns the name of the record of a target's [`TargetActivity`].
fn activity_name(target: &Location) -> String {
    let name = target.to_string();
    format!("activity-{}.json", hex(&cid::sha256(name.trim_end_matches('/').as_bytes())[..16]))
}

impl BackupLog {
    pub fn of(volume: &Path) -> Self {
        Self { folder: volume.join("backup-log") }
    }

    /// Writes a record. A failure is only logged, because the work that is recorded has succeeded.
    fn save(&self, name: &str, data: std::io::Result<Vec<u8>>) {
        let result = data.and_then(|data| {
            // Files of another user, such as root, would lock the volume's owner out.
            let owner = self.folder.parent().unwrap_or(&self.folder).metadata()?.uid();
            if owner != rustix::process::geteuid().as_raw() {
                return Ok(());
            }
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
            replace_file(&self.folder.join(name), &data, 0o600)
        });
        if let Err(error) = result {
            tracing::warn!(%error, name, "cannot update the volume's backup log");
        }
    }

    /// Reads the record `name`. Returns `None` if it is missing or cannot be decoded.
    pub(super) fn read_record<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_slice(&std::fs::read(self.folder.join(name)).ok()?).ok()
    }

    /// Returns the records whose names start with `prefix`, sorted by name. Those that cannot be
    /// read are skipped.
    pub(super) fn records<T: DeserializeOwned>(&self, prefix: &str) -> Vec<(String, T)> {
        let Ok(entries) = std::fs::read_dir(&self.folder) else { return Vec::new() };
        let mut names: Vec<String> =
            entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.retain(|name| {
            name.starts_with(prefix) && Path::new(name).extension() == Some("json".as_ref())
        });
        names.sort();

        let mut records = Vec::new();
        for name in names {
            if let Some(record) = self.read_record(&name) {
                records.push((name, record));
            }
        }
        records
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.folder.join(name).exists()
    }

    /// Stores `record` as JSON under `name`.
    pub(super) fn write_record(&self, name: &str, record: &impl Serialize) {
        self.save(name, serde_json::to_vec(record).map_err(Into::into));
    }

    pub(super) fn remove(&self, name: &str) -> std::io::Result<()> {
        std::fs::remove_file(self.folder.join(name))
    }

    pub(crate) fn last_backup(&self) -> Option<BackupRecord> {
        self.read_record(LAST_BACKUP_FILE)
    }

    pub(crate) fn last_drill(&self) -> Option<BackupRecord> {
        self.read_record(LAST_DRILL_FILE)
    }

    /// Records a new backup in `target`.
    pub(crate) fn note_backup(&self, target: &Location, record: &BackupRecord) {
        self.write_record(LAST_BACKUP_FILE, record);

        let mut activity = self.activity(target).unwrap_or_default();
        activity.backups.extend((record.problems == 0).then(|| record.clone()));
        activity.backups.drain(..activity.backups.len().saturating_sub(RECORDED_BACKUPS));
        self.write_record(&activity_name(target), &activity);
    }

    pub fn note_drill(&self, target: &Location, record: &BackupRecord) {
        self.write_record(LAST_DRILL_FILE, record);
        self.update_activity(target, |activity| activity.drilled = Some(record.time.clone()));
    }

    /// Returns `None` unless `target` is known to have had a backup of the volume.
    pub(crate) fn activity(&self, target: &Location) -> Option<TargetActivity> {
        self.read_record(&activity_name(target))
    }

    /// Changes the record of a target that has a backup of the volume.
    pub(super) fn update_activity(
        &self,
        target: &Location,
        change: impl FnOnce(&mut TargetActivity),
    ) {
        let before = self.activity(target);
        let mut activity = before.clone().unwrap_or_default();
        change(&mut activity);
        if before.as_ref() != Some(&activity) {
            self.write_record(&activity_name(target), &activity);
        }
    }

    /// Forgets the work on a target that is gone for good.
    pub fn forget_activity(&self, target: &Location) -> Result<()> {
        if_exists(self.remove(&activity_name(target))).map(drop).map_err(failed)
    }

    /// Remembers where the disk of a directory target is mounted.
    pub(crate) fn note_target(&self, target: &Location) {
        let Location::Directory(path) = target else { return };
        let current_mount = mount_point_of(path).map(|mount| mount.into_os_string().into_vec());
        let recorded_mount = std::fs::read(self.folder.join(target_record_name(path))).ok();
        if recorded_mount.as_ref() != current_mount.as_ref().ok() {
            self.save(&target_record_name(path), current_mount);
        }
    }

    /// Fails if the target was last seen on a disk that is not mounted now. Its backups would
    /// otherwise go to the disk below the empty mountpoint.
    pub(crate) fn refuse_missing_disk(&self, target: &Location) -> Result<()> {
        let Location::Directory(path) = target else { return Ok(()) };
        let recorded = if_exists(std::fs::read(self.folder.join(target_record_name(path))))?;
        let Some(recorded_mount) = recorded else { return Ok(()) };
        let recorded_mount = PathBuf::from(std::ffi::OsString::from_vec(recorded_mount));
        // Without its disk, the path belongs to a mount further up than the recorded one.
        let is_unmounted = mount_point_of(path)
            .is_ok_and(|current| current != recorded_mount && recorded_mount.starts_with(&current));
        if !is_unmounted {
            return Ok(());
        }

        let mountpoint = printable(&recorded_mount.to_string_lossy());
        let problem =
            format!("{target} no longer holds backups: no disk is mounted at {mountpoint}");
        Err(not_found(problem).with_hint("mount its disk, or name another directory"))
    }
}
