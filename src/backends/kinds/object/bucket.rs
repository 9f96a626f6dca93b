//! An open bucket prefix, identified by its marker.
//!
//! The marker is written when the backend is created, and read again whenever a response could come
//! from a bucket that was emptied or recreated. [`Bucket`] holds the state that all operations on
//! one prefix share.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use cairnfs_base::types::printable;
use futures_util::TryStreamExt;
use opendal::Operator;
use opendal::options::{ListOptions, WriteOptions};
use tokio::sync::OnceCell;
use uuid::Uuid;

use super::capacity::UsageCounter;
use super::error::http_status::{CONFLICT, PRECONDITION_FAILED};
use super::error::{already_exists, explain, may_be_unsupported, status_of};
use super::listing::PausedListings;
use super::names::NameCache;
use super::store::{PROBE, Store};
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::plain_folder::SCRATCH_PREFIX;
use crate::marker::{
    MARKER, Marker, MarkerCopy, MarkerRepair, SECOND_MARKER, either, is_lost, no_marker,
};
use crate::notice::Topic;

/// The number of keys that S3 accepts in one deletion.
const MAX_BATCH_LEN: usize = 1000;

/// The top-level folders that can remain after an interrupted initialization, or after the marker
/// was deleted.
const OWN_FOLDERS: [&str; 4] = ["blocks", "journal", "names", "tmp"];

/// An open backend in an object store.
pub(super) struct Bucket {
    pub(super) store: Store,
    /// The ID in the marker. Two URLs for the same backend yield the same ID.
    pub(super) id: Uuid,
    /// Whether writes use preconditions. It is cleared if the store turns out to lack them.
    conditional: AtomicBool,
    /// Set once the store has rejected a quoted `ETag` and accepted the unquoted one.
    pub(super) needs_unquoted_etags: AtomicBool,
    /// Whether the `blocks` folder had any objects when it was first checked. It is used only for a
    /// store that packs every block.
    pub(super) had_block_objects: OnceCell<bool>,
    /// Whether this process has tried to write a block as a separate object.
    pub(super) wrote_block_objects: AtomicBool,
    /// The most keys in one deletion. It shrinks if the store refuses that many.
    pub(super) max_batch_len: AtomicUsize,
    pub(super) name_cache: NameCache,
    pub(super) paused_listings: PausedListings,
    pub(super) counter: UsageCounter,
}

/// The space of the storage behind a bucket, in bytes, as far as the store reports it.
#[derive(Clone, Copy, Default)]
pub(super) struct StorageSpace {
    pub total: Option<u64>,
    pub free: Option<u64>,
}

/// Returns the ID in the backend's marker. With `create`, writes a new marker if there is none.
pub(crate) async fn open_or_create(store: &Store, create: bool) -> Result<Uuid> {
    let location = store.description.location.as_str();
    if let Some(id) = read_marker_id(store).await? {
        return Ok(id);
    }

    if !create {
        let lock_hint = match store.description.kind {
            "s3" => "; if locked objects were deleted, add the backend's lock= to the URL",
            _ => "",
        };
        let mut error = no_marker(location, &format!("check the {}", store.description.container));
        error.message.push_str(lock_hint);
        return Err(error);
    }

    create_marker(store).await
}

/// Writes a new marker to an unused prefix, and returns the ID in the marker that is then stored.
async fn create_marker(store: &Store) -> Result<Uuid> {
    let operator = &store.small;
    let location = store.description.location.as_str();
    reject_foreign_objects(operator, location).await?;
    let text = Marker::new().encode()?;
    let if_absent = WriteOptions { if_not_exists: true, ..WriteOptions::default() };
    let written = match operator.write_options(MARKER, text.clone(), if_absent).await {
        // Without conditional writes the last writer wins. The marker is read back below.
        Err(error) if !store.conditional || may_be_unsupported(&error) => {
            operator.write(MARKER, text).await.map(drop)
        }
        other => other.map(drop),
    };

    match written {
        // On a conflict, another process created the marker first. Both then use its ID.
        Err(error) if !matches!(status_of(&error), Some(CONFLICT | PRECONDITION_FAILED)) => {
            Err(explain(location, "create a backend in", error))
        }
        _ => read_marker_id(store).await?.ok_or_else(|| {
            let message = format!("{location} does not return the {MARKER} that was just written");
            BackendError::new(ErrorKind::Unavailable, message)
        }),
    }
}

/// Fails if the prefix holds unrelated objects, so that a bucket in other use is never adopted as a
/// backend. Only the first listed object is examined.
async fn reject_foreign_objects(operator: &Operator, location: &str) -> Result<()> {
    let fail = |error| explain(location, "list", error);
    let options = ListOptions { limit: Some(10), recursive: true, ..ListOptions::default() };
    let mut lister = operator.lister_options("", options).await.map_err(fail)?;
    while let Some(entry) = lister.try_next().await.map_err(fail)? {
        let path = entry.path();
        if path.is_empty() || path == "/" || path.starts_with(SCRATCH_PREFIX) {
            continue;
        }

        let is_own = match path.split_once('/') {
            Some((folder, _)) => OWN_FOLDERS.contains(&folder),
            // An empty object may stand for a folder.
            None => entry.metadata().content_length() == 0 && OWN_FOLDERS.contains(&path),
        };
        if is_own {
            return Ok(());
        }

        let message = format!(
            "{location} is not a backend and not empty (it contains `{}`): choose an unused \
             prefix",
            printable(path)
        );
        return Err(BackendError::new(ErrorKind::Invalid, message));
    }

    Ok(())
}

/// Returns the ID in the marker, or `None` if there is no marker. Unless the store is on a
/// blockchain, a second copy is read if the first is missing or damaged.
async fn read_marker_id(store: &Store) -> Result<Option<Uuid>> {
    let mut copy = read_marker_copy(store, MARKER).await;
    if is_lost(&copy) && !store.is_on_chain {
        copy = either(copy, read_marker_copy(store, SECOND_MARKER).await);
    }
    Ok(copy?.map(|marker| marker.id))
}

async fn read_marker_copy(store: &Store, name: &str) -> MarkerCopy {
    let location = &store.description.location;
    match store.small.read(name).await {
        Ok(bytes) => Marker::decode(&bytes.to_vec(), location).map(Some),
        Err(error) if error.kind() == opendal::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(explain(location, "read the marker of", error)),
    }
}

impl Bucket {
    pub(super) fn new(store: Store, id: Uuid, counter: UsageCounter) -> Self {
        Self {
            conditional: AtomicBool::new(store.conditional),
            store,
            id,
            needs_unquoted_etags: AtomicBool::new(false),
            had_block_objects: OnceCell::new(),
            wrote_block_objects: AtomicBool::new(false),
            max_batch_len: AtomicUsize::new(MAX_BATCH_LEN),
            name_cache: NameCache::default(),
            paused_listings: PausedListings::default(),
            counter,
        }
    }

    /// Rewrites each copy of the marker that is missing or damaged. Returns whether any was.
    pub(super) async fn repair_marker(&self, min_format: u32) -> Result<bool> {
        let store = &self.store;
        let (first, second) =
            tokio::join!(read_marker_copy(store, MARKER), read_marker_copy(store, SECOND_MARKER));
        let repair =
            MarkerRepair::plan(self.id, min_format, &store.description.location, first, second)?;

        let text = Bytes::from(repair.text);
        for name in &repair.names {
            let written = self.overwrite(name, &text, WriteOptions::default()).await;
            written.map_err(|error| self.fail_to_write("the marker", error))?;
        }
        Ok(!repair.names.is_empty())
    }

    /// Fails unless the marker still has the ID that was read at open. This prevents reporting
    /// blocks as missing from a bucket that was deleted, emptied or recreated. Costs one small
    /// read.
    pub(crate) async fn check(&self) -> Result<()> {
        let location = &self.store.description.location;
        let message = match read_marker_id(&self.store).await? {
            Some(id) if id == self.id => return Ok(()),
            Some(_) => format!("{location} is not the backend that was opened: was it recreated?"),
            None if self.store.is_filesystem => {
                format!("{location} has lost its {MARKER}: is its disk mounted there?")
            }
            None => format!("{location} has lost its {MARKER}: was it emptied?"),
        };
        Err(BackendError::new(ErrorKind::Unavailable, message))
    }

    /// Runs [`Self::check`] if the objects are files on a disk. There a request may succeed
    /// although another disk, or none, is mounted.
    pub(super) async fn check_marker_if_filesystem(&self) -> Result<()> {
        if self.store.is_filesystem { self.check().await } else { Ok(()) }
    }

    /// Writes a small probe object to check that the store accepts writes.
    pub(crate) async fn write_probe(&self) -> Result<()> {
        // In a versioned bucket, each probe would add a billed version. A create-only write avoids
        // that and still tests the permissions, because a store checks those before preconditions.
        let if_not_exists = self.is_conditional() && self.store.notices.has(Topic::Versioned);
        let options = WriteOptions { if_not_exists, ..WriteOptions::default() };
        match self.overwrite(PROBE, &Bytes::from_static(b"probe\n"), options).await {
            Err(error) if !already_exists(&error) => Err(self.fail("write in", error)),
            _ => Ok(()),
        }
    }

    /// Returns whether writes use preconditions.
    pub(super) fn is_conditional(&self) -> bool {
        self.conditional.load(Ordering::Relaxed)
    }

    /// Disables conditional writes after the store rejected or ignored a condition. From then on,
    /// the last writer wins.
    pub(super) fn disable_conditions(&self) {
        if self.conditional.swap(false, Ordering::Relaxed) {
            let endpoint = &self.store.description.location;
            tracing::warn!(endpoint, "conditional writes are not supported; set conditional=0");
            let text = "the store does not support conditional writes, so it cannot itself reject \
                        a writer that has been replaced";
            self.store.notices.raise(Topic::Unconditional, text);
        }
    }

    /// Returns the total and free space in bytes, if the store reports them.
    pub(super) async fn space(&self) -> Result<StorageSpace> {
        let Some(extension) = &self.store.extension else { return Ok(StorageSpace::default()) };
        let result = extension.space(self.store.small.context()).await;
        let space = result.map_err(|error| self.fail("query the free space of", error))?;
        let total = space.used.zip(space.available).map(|(used, free)| used.saturating_add(free));
        Ok(StorageSpace { total, free: space.available })
    }

    /// Converts an opendal error to a backend error that reads `cannot ACTION LOCATION: ...`.
    pub(super) fn fail(&self, action: &str, error: opendal::Error) -> BackendError {
        super::error::explain(&self.store.description.location, action, error)
    }

    /// Like [`Self::fail`], for a write of `subject`. Turns `NotFound` into a retryable error.
    pub(super) fn fail_to_write(&self, subject: &str, error: opendal::Error) -> BackendError {
        super::error::of_write(self.fail(&format!("write {subject} in"), error))
    }
}
