//! A read-only view of a versioned bucket that looks past delete markers, for recovery after the
//! objects were deleted or overwritten.
//!
//! Deleting an object in such a bucket only adds a *delete marker*, which hides its versions.
//! Blocks and packs are immutable, so every deleted one may reappear. Names and journal segments
//! are deleted all the time in normal operation. Only those deleted around the time of the last
//! write, or later, reappear. The result is a state that a crash could have left.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use opendal::options::{ListOptions, ReadOptions};
use opendal::{Metadata, Operator};
use tokio::sync::Mutex;

use crate::backends::error::{BackendError, ErrorKind, Result};
use crate::backends::kinds::object::adapter::{ObjectEntry, Objects};
use crate::backends::kinds::object::error::explain;
use crate::backends::marker::MARKER;
use crate::runtime::progress::restart_deadline;

/// A deleted name or journal segment reappears if it was deleted at most this long before the last
/// write to its folder, or later.
const UNDELETE_WINDOW_MS: i64 = 10 * 60 * 1000;
/// The names of the objects of a backup target.
const BACKUP_NAMES: &str = "names/cairn-backup/";
/// The maximum number of keys in one top-level folder.
const KEYS_MAX: usize = 2_000_000;
/// The number of listed versions between two passes that drop keys which will not reappear.
const PRUNE_INTERVAL: usize = 100_000;
/// The number of keys at the end of a running listing that are not pruned, because more of their
/// versions may follow. A page has at most 1,000 keys.
const UNFINISHED_KEYS: usize = 2000;

/// The newest version of one key, and the time of its newest delete marker.
#[derive(Default)]
struct History {
    newest: Option<Version>,
    deleted_ms: Option<i64>,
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
        let deleted = |key: &str| self.keys.get(key).and_then(|history| history.deleted_ms);
        let emptied_ms = deleted(&format!("{BACKUP_NAMES}config/target.json")).unwrap_or(i64::MAX);
        let lock = format!("{BACKUP_NAMES}locks/exclusive-");
        let released =
            self.keys.keys().filter(|key| key.starts_with(&lock)).filter_map(|key| deleted(key));
        let Some(pruned_ms) = released.filter(|time_ms| *time_ms < emptied_ms).max() else {
            return;
        };
        self.keys.retain(|key, History { newest, deleted_ms }| {
            let written = newest.as_ref().map_or(0, |version| version.written_ms);
            !key.starts_with(BACKUP_NAMES)
                || deleted_ms.is_none_or(|time_ms| time_ms <= written || time_ms > pruned_ms)
        });
    }

    /// Drops the keys that were deleted more than [`UNDELETE_WINDOW_MS`] before the last write. The
    /// last `keep_last` keys are always kept.
    fn prune(&mut self, keep_last: usize) {
        let mut remaining = self.keys.len();
        let oldest_undeleted_ms = self.last_write_ms - UNDELETE_WINDOW_MS;
        self.keys.retain(|_, History { newest, deleted_ms }| {
            remaining -= 1;
            let written = newest.as_ref().map_or(0, |version| version.written_ms);
            remaining < keep_last
                || deleted_ms
                    .is_none_or(|time_ms| time_ms < written || time_ms >= oldest_undeleted_ms)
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
    folders: Mutex<BTreeMap<String, Arc<Folder>>>,
}

impl PastVersions {
    pub fn new(operator: Operator, location: String, as_of_ms: Option<i64>) -> Self {
        let as_of_ms = as_of_ms.unwrap_or(i64::MAX);
        Self { operator, location, as_of_ms, folders: Mutex::default() }
    }

    /// Returns whether the backend's marker exists only behind a delete marker.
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
        let top = key.find('/').map_or(key, |end| &key[..=end]);
        let mut folders = self.folders.lock().await;
        if let Some(folder) = folders.get(top) {
            return Ok(Arc::clone(folder));
        }
        let folder = Arc::new(self.list_versions(top).await?);
        folders.insert(top.to_owned(), Arc::clone(&folder));
        Ok(folder)
    }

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
            if is_short_lived && count.is_multiple_of(PRUNE_INTERVAL) {
                folder.prune(UNFINISHED_KEYS);
            }

            if folder.keys.len() > KEYS_MAX {
                let message = format!("{prefix} has versions of more than {KEYS_MAX} objects");
                return Err(BackendError::new(ErrorKind::Unsupported, message));
            }
        }

        if is_short_lived {
            folder.drop_pruned_backups();
            folder.prune(0);
        }
        Ok(folder)
    }

    async fn newest_version(&self, key: &str) -> Result<Option<Version>> {
        Ok(self.folder_of(key).await?.keys.get(key).and_then(|history| history.newest.clone()))
    }
}

fn read_only() -> BackendError {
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
        Err(read_only())
    }

    async fn delete(&self, _: &str) -> Result<()> {
        Err(read_only())
    }

    async fn list(&self, folder: &str, _recursive: bool) -> Result<Vec<ObjectEntry>> {
        let top = self.folder_of(folder).await?;
        let mut entries = Vec::new();
        for (key, history) in &top.keys {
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

        folder.prune(0);
        assert_eq!(
            folder.keys.keys().collect::<Vec<_>>(),
            ["last", "recent", "rewritten", "wiped"]
        );
    }
}
