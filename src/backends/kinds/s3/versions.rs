//! A read-only view of a versioned bucket that looks past delete markers, for recovery after the
//! objects were deleted or overwritten.
//!
//! Deleting an object in such a bucket only adds a *delete marker*, which hides its versions.
//! This view *undeletes* a key by serving its newest version anyway.
//!
//! Blocks and packs are immutable, so all of them are undeleted. Names and journal segments are
//! deleted all the time in normal operation. They are undeleted only if they were deleted around
//! the time of the last write, or later. The result is a state that a crash could have left.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::runtime::progress::restart_deadline;
use futures_util::TryStreamExt;
use opendal::options::{ListOptions, ReadOptions};
use opendal::{Metadata, Operator};
use tokio::sync::Mutex;

use crate::error::{BackendError, ErrorKind, Result};
use crate::kinds::object::adapter::{ObjectEntry, Objects};
use crate::kinds::object::error::explain;
use crate::marker::MARKER;

/// A deleted name or journal segment reappears if it was deleted at most this long before the last
/// write to its folder, or later.
const UNDELETE_WINDOW_MS: i64 = 10 * 60 * 1000;
/// The key prefix of the objects of a backup target.
const BACKUP_PREFIX: &str = "names/cairn-backup/";
/// The maximum number of keys in one top-level folder.
const KEYS_MAX: usize = 2_000_000;
/// The number of listed versions between two passes that drop keys which will not reappear.
const DROP_INTERVAL: usize = 100_000;
/// The number of keys at the end of a running listing that are not dropped, because more of
/// their versions may follow. A page has at most 1,000 keys.
const UNFINISHED_KEYS: usize = 2000;

/// The newest version of one key, and the time of its newest delete marker.
#[derive(Default)]
struct History {
    newest: Option<Version>,
    deleted_ms: Option<i64>,
}

impl History {
    /// Returns the time of the newest version, or 0 if only delete markers are known.
    fn written_ms(&self) -> i64 {
        self.newest.as_ref().map_or(0, |version| version.written_ms)
    }
}

/// One stored version of an object. Times are Unix milliseconds.
#[derive(Clone)]
struct Version {
    id: String,
    len: u64,
    written_ms: i64,
}

/// The keys of one top-level folder.
#[derive(Default)]
struct Folder {
    keys: BTreeMap<String, History>,
    /// The time of the newest version in the folder. Delete markers do not count.
    last_write_ms: i64,
}

impl Folder {
    /// Adds a version or a delete marker. Of versions with the same time, the first is the newer.
    fn add(&mut self, key: &str, time_ms: i64, metadata: &Metadata) {
        let history = self.keys.entry(key.to_owned()).or_default();
        if metadata.is_deleted() {
            history.deleted_ms = history.deleted_ms.max(Some(time_ms));
        } else if history.newest.as_ref().is_none_or(|newest| newest.written_ms < time_ms) {
            let id = metadata.version().unwrap_or("null").to_owned();
            history.newest =
                Some(Version { id, len: metadata.content_length(), written_ms: time_ms });
            self.last_write_ms = self.last_write_ms.max(time_ms);
        }
    }

    /// Drops the names that a prune of a backup target deleted on purpose, so that they do not
    /// reappear.
    ///
    /// A prune deletes names after its last write, so their times alone do not identify them. They
    /// are recognized by having been deleted before an exclusive lock was released, at a time when
    /// the target's configuration still existed.
    fn drop_pruned_backups(&mut self) {
        let deletion_ms = |key: &str| self.keys.get(key).and_then(|history| history.deleted_ms);
        let config_key = format!("{BACKUP_PREFIX}config/target.json");
        let config_deleted_ms = deletion_ms(&config_key).unwrap_or(i64::MAX);

        // A lock is released by deleting its object.
        let lock_prefix = format!("{BACKUP_PREFIX}locks/exclusive-");
        let lock_keys = self.keys.keys().filter(|key| key.starts_with(&lock_prefix));
        let release_times = lock_keys.filter_map(|key| deletion_ms(key));
        let last_release_ms = release_times.filter(|time_ms| *time_ms < config_deleted_ms).max();
        let Some(last_prune_ms) = last_release_ms else { return };

        self.keys.retain(|key, history| {
            let Some(deleted_ms) = history.deleted_ms else { return true };
            let was_pruned = history.written_ms() < deleted_ms && deleted_ms <= last_prune_ms;
            !(key.starts_with(BACKUP_PREFIX) && was_pruned)
        });
    }

    /// Drops the keys that were deleted more than [`UNDELETE_WINDOW_MS`] before the last write. The
    /// last `keep_last` keys are always kept.
    fn drop_old_deletions(&mut self, keep_last: usize) {
        let mut remaining = self.keys.len();
        let oldest_undeleted_ms = self.last_write_ms - UNDELETE_WINDOW_MS;
        self.keys.retain(|_, history| {
            remaining -= 1;
            let Some(deleted_ms) = history.deleted_ms else { return true };
            let was_rewritten = deleted_ms < history.written_ms();
            remaining < keep_last || was_rewritten || deleted_ms >= oldest_undeleted_ms
        });
    }
}

/// A read-only object store that serves the newest version of each key, even if the key was deleted
/// afterwards. Names and journal segments that were deleted in normal operation stay deleted.
pub(super) struct PastVersions {
    operator: Operator,
    location: String,
    /// Versions written after this time are ignored.
    as_of_ms: i64,
    /// The top-level folders that have been listed, by prefix.
    folders: Mutex<BTreeMap<String, Arc<Folder>>>,
}

impl PastVersions {
    pub fn new(operator: Operator, location: String, as_of_ms: Option<i64>) -> Self {
        let as_of_ms = as_of_ms.unwrap_or(i64::MAX);
        Self { operator, location, as_of_ms, folders: Mutex::default() }
    }

    /// Returns whether the marker file, which identifies the backend, has been deleted but still
    /// has a version.
    pub async fn is_marker_deleted(&self) -> Result<bool> {
        match self.operator.read(MARKER).await {
            Err(error) if error.kind() == opendal::ErrorKind::NotFound => {
                Ok(self.newest_version(MARKER).await?.is_some())
            }
            Err(error) => Err(explain(&self.location, "read the marker of", error)),
            Ok(_) => Ok(false),
        }
    }

    /// Returns the top-level folder that holds `key`, and lists it on first use.
    async fn folder_of(&self, key: &str) -> Result<Arc<Folder>> {
        let prefix = key.find('/').map_or(key, |end| &key[..=end]);
        let mut folders = self.folders.lock().await;
        if let Some(folder) = folders.get(prefix) {
            return Ok(Arc::clone(folder));
        }
        let folder = Arc::new(self.list_versions(prefix).await?);
        folders.insert(prefix.to_owned(), Arc::clone(&folder));
        Ok(folder)
    }

    /// Lists all versions under `prefix`, and keeps the keys that the view shows.
    async fn list_versions(&self, prefix: &str) -> Result<Folder> {
        let fail = |error| explain(&self.location, "list the versions in", error);
        let options = ListOptions {
            recursive: true,
            versions: true,
            deleted: true,
            ..ListOptions::default()
        };

        let mut lister = self.operator.lister_options(prefix, options).await.map_err(fail)?;
        let is_short_lived = matches!(prefix, "names/" | "journal/");
        let mut folder = Folder::default();
        let mut count = 0usize;
        while let Some(entry) = lister.try_next().await.map_err(fail)? {
            restart_deadline(tokio::time::Instant::now());
            let time = entry.metadata().last_modified();
            let time_ms = time.map_or(0, |time| time.into_inner().as_millisecond());
            if time_ms <= self.as_of_ms && !entry.path().ends_with('/') {
                folder.add(entry.path(), time_ms, entry.metadata());
            }

            count += 1;
            if is_short_lived && count.is_multiple_of(DROP_INTERVAL) {
                folder.drop_old_deletions(UNFINISHED_KEYS);
            }

            if folder.keys.len() > KEYS_MAX {
                let message = format!("{prefix} has versions of more than {KEYS_MAX} objects");
                return Err(BackendError::new(ErrorKind::Unsupported, message));
            }
        }

        if is_short_lived {
            folder.drop_pruned_backups();
            folder.drop_old_deletions(0);
        }
        Ok(folder)
    }

    async fn newest_version(&self, key: &str) -> Result<Option<Version>> {
        let folder = self.folder_of(key).await?;
        Ok(folder.keys.get(key).and_then(|history| history.newest.clone()))
    }
}

fn read_only_error() -> BackendError {
    BackendError::new(ErrorKind::ReadOnly, "past versions are read-only")
}

#[async_trait]
impl Objects for PastVersions {
    async fn length(&self, key: &str) -> Result<Option<u64>> {
        Ok(self.newest_version(key).await?.map(|version| version.len))
    }

    async fn read(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let Some(Version { id, len, .. }) = self.newest_version(key).await? else {
            return Ok(None);
        };
        let range = range.map_or(0..len, |range| range.start..range.end.min(len));
        if range.is_empty() {
            return Ok(Some(Bytes::new()));
        }

        let options =
            ReadOptions { version: Some(id), range: range.into(), ..ReadOptions::default() };
        match self.operator.read_options(key, options).await {
            Ok(data) => Ok(Some(data.to_bytes())),
            // The lock has ended, and the version was removed.
            Err(error) if error.kind() == opendal::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(explain(&self.location, "read a past version in", error)),
        }
    }

    async fn write(&self, _: &str, _: Bytes) -> Result<()> {
        Err(read_only_error())
    }

    async fn delete(&self, _: &str) -> Result<()> {
        Err(read_only_error())
    }

    async fn list(&self, folder: &str, _recursive: bool) -> Result<Vec<ObjectEntry>> {
        let top_folder = self.folder_of(folder).await?;
        let mut entries = Vec::new();
        for (key, history) in &top_folder.keys {
            if key.starts_with(folder)
                && let Some(version) = &history.newest
            {
                entries.push(ObjectEntry { key: key.clone(), len: version.len });
            }
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use opendal::MetadataBuilder;

    use super::*;

    #[test]
    fn only_late_deletions_are_undone() {
        let mut folder = Folder::default();
        for (key, minute, is_deleted) in [
            ("old", 1, false),
            ("old", 2, true),
            ("rewritten", 3, false),
            ("rewritten", 2, true),
            ("rewritten", 1, false),
            ("wiped", 1, false),
            ("wiped", 500, true),
            ("last", 100, false),
            ("recent", 94, false),
            ("recent", 95, true),
        ] {
            let mut metadata = MetadataBuilder::file(7);
            metadata.is_deleted(is_deleted);
            folder.add(key, minute * 60_000, &metadata.build());
        }

        folder.drop_old_deletions(0);
        assert_eq!(
            folder.keys.keys().collect::<Vec<_>>(),
            ["last", "recent", "rewritten", "wiped"]
        );
    }
}
