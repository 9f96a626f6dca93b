//! A volume's backup log, in the folder `backup-log`. It records the last backup, the last
//! drill (a trial restore), the targets that have its backups, the disk of each directory target,
//! the damage that was found in a target, and the targets whose object locks the volume renews.

use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use cairnfs_archive::backup::Location;
use cairnfs_backends::mount_point_of;
use cairnfs_base::runtime::{if_exists, replace_file};
use cairnfs_base::types::error::{Result, failed, not_found};
use cairnfs_base::types::{cid, hex, printable};
use cairnfs_volume::protocol::operations::backup::BackupRecord;
use serde::Serialize;
use serde::de::DeserializeOwned;

const LAST_BACKUP_FILE: &str = "backup.json";
const LAST_DRILL_FILE: &str = "drill.json";
const USED_TARGET_PREFIX: &str = "used-";

/// The folder of a volume's backup log, which has one small file for each record.
pub struct BackupLog {
    folder: PathBuf,
}

/// Returns the name of the record that holds the mountpoint of a directory target's disk.
fn target_record_name(target: &Path) -> String {
    format!("target-{}", hex(&cid::sha256(target.as_os_str().as_bytes())[..16]))
}

/// Returns the name of the record that `target` has backups of the volume.
fn used_target_name(target: &Location) -> String {
    let digest = cid::sha256(target.to_string().as_bytes());
    format!("{USED_TARGET_PREFIX}{}.json", hex(&digest[..16]))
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

    pub(crate) fn note_backup(&self, record: &BackupRecord) {
        self.write_record(LAST_BACKUP_FILE, record);
    }

    pub fn note_drill(&self, record: &BackupRecord) {
        self.write_record(LAST_DRILL_FILE, record);
    }

    /// Records that `target` has a backup of the volume.
    pub(crate) fn remember_target(&self, target: &Location) {
        let name = used_target_name(target);
        if self.read_record(&name).as_ref() != Some(target) {
            self.write_record(&name, target);
        }
    }

    /// Forgets a target that is gone for good. Returns whether it was known.
    pub fn forget_target(&self, target: &Location) -> Result<bool> {
        Ok(if_exists(self.remove(&used_target_name(target))).map_err(failed)?.is_some())
    }

    /// Returns the targets to which the volume has made backups.
    pub(crate) fn used_targets(&self) -> Vec<Location> {
        self.records(USED_TARGET_PREFIX).into_iter().map(|(_, target)| target).collect()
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
        let recorded =
            if_exists(std::fs::read(self.folder.join(target_record_name(path)))).map_err(failed)?;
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
