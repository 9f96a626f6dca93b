//! Uploads and downloads metadata files as `UnixFS` DAGs.
//!
//! An upload splits a local file into blocks and stores them in batches, children before their
//! parents, so a root on a backend implies a complete upload. A download goes through a [`Source`],
//! which verifies each block against its CID. All calls block, and fail if the backend stalls.
//!
//! Some backends can store metadata blocks twice, so that one bad sector does not lose a
//! checkpoint. Those are the second copies.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, BackendError, Condition, ErrorKind, Presence, kind_named};
use cairnfs_base::content::{ContentError, Link, Node, Profile, import_file, leaves, parse_node};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{Block, Cid, cid};
use cairnfs_metadata::MetadataError;
use parking_lot::Mutex;

use crate::error::{ReplicationError, Result};

/// Target size of one upload batch, in bytes.
const BATCH_BYTES: usize = 4 << 20;
/// The size of a full leaf. Every block counts as this large when a batch is filled.
const LEAF_BYTES: usize = 1 << 20;
/// Maximum time for which the upload of one batch may make no progress.
const PUT_DEADLINE: Duration = Duration::from_mins(10);
/// Maximum time for which any other backend call may make no progress.
const CALL_DEADLINE: Duration = Duration::from_mins(2);
/// Number of mismatching reads after which a block counts as corrupt.
const READ_ATTEMPTS: usize = 3;

/// Uploads a file and returns its root CID. Leaves are durable before their parents are uploaded.
pub(crate) fn upload(bridge: &Bridge, backend: &Arc<dyn Backend>, path: &Path) -> Result<Cid> {
    upload_with(bridge, path, async |batch| backend.put_many(batch).await)
}

/// Like [`upload`], but skips the leaves of a large file that the backend has, without comparing
/// them.
pub(crate) fn upload_missing(
    bridge: &Bridge,
    backend: &Arc<dyn Backend>,
    path: &Path,
) -> Result<Cid> {
    if path.metadata()?.len() <= u64::from(Profile::UNIXFS_V1_2025.chunk_size) {
        return upload(bridge, backend, path);
    }

    upload_with(bridge, path, async |batch| {
        let cids: Vec<Cid> = batch.iter().map(|block| block.cid).collect();
        let found = backend.presence_for_upload(&cids).await?;
        let presences = found.into_iter().chain(std::iter::repeat(Presence::Unknown));

        let mut missing = Vec::new();
        for (block, presence) in batch.iter().zip(presences) {
            let is_stored = presence == Presence::Present(block.data.len() as u64);
            if block.cid.codec() != cid::RAW || !is_stored {
                missing.push(block.clone());
            }
        }
        if missing.is_empty() { Ok(()) } else { backend.put_many(&missing).await }
    })
}

/// Gives the blocks of a checkpoint's files, and its manifest, a second copy where they lack one.
pub(crate) fn upload_second_copies(
    source: &Source<'_>,
    paths: &[PathBuf],
    manifest: Block,
) -> Result<()> {
    let Some(copies) = source.backend.second_copies() else { return Ok(()) };
    let pending = Mutex::new(Vec::<Block>::new());
    let enqueue = |block: &Block| {
        let mut pending = pending.lock();
        if copies.wants_second_copy(&block.cid)
            && pending.iter().all(|queued| queued.cid != block.cid)
        {
            pending.push(block.clone());
        }
    };

    let flush_if_at_least = async |min_bytes: usize| {
        let bytes: usize = pending.lock().iter().map(|block| block.data.len()).sum();
        if bytes < min_bytes {
            return Ok(());
        }
        let blocks = std::mem::take(&mut *pending.lock());
        copies.put_second_copies(&blocks).await
    };

    for path in paths {
        upload_with(source.bridge, path, async |batch| {
            batch.iter().for_each(enqueue);
            flush_if_at_least(BATCH_BYTES).await
        })?;
    }
    enqueue(&manifest);
    let any_bytes = 1;
    source.call(flush_if_at_least(any_bytes))
}

/// Gives a backend two intact markers, if it has space. Returns whether one was written.
pub(crate) fn repair_marker(source: &Source<'_>) -> Result<bool> {
    let Some(copies) = source.backend.second_copies() else { return Ok(false) };
    match source.call(copies.repair_marker()) {
        Err(error) if is_full(&error) => {
            tracing::warn!(%error, "the backend's marker has only one copy");
            Ok(false)
        }
        repaired => repaired,
    }
}

/// Splits the file at `path` into blocks, passes them to `put` in batches, and returns the root
/// CID.
fn upload_with(
    bridge: &Bridge,
    path: &Path,
    put: impl AsyncFn(&[Block]) -> Result<(), BackendError>,
) -> Result<Cid> {
    let mut batch: Vec<Block> = Vec::new();
    // The import can only fail with a `ContentError`, so the backend's error is kept here.
    let mut failure = None;
    let mut flush = |batch: &mut Vec<Block>| {
        let result = match bridge.wait_unless_stalled(PUT_DEADLINE, put(batch)) {
            Ok(result) => result,
            Err(error) => Err(BackendError::new(ErrorKind::Timeout, error.to_string())),
        };
        batch.clear();
        result.map_err(|error| {
            failure = Some(error);
            ContentError::Io(std::io::Error::other("stopped"))
        })
    };

    let profile = &Profile::UNIXFS_V1_2025;
    let imported = import_file(profile, &mut File::open(path)?, &mut |id, data| {
        // A node's children must be durable before it is uploaded.
        if id.codec() == cid::DAG_PB && !batch.is_empty() {
            flush(&mut batch)?;
        }
        batch.push(Block { cid: id, data });
        if batch.len() * LEAF_BYTES >= BATCH_BYTES { flush(&mut batch) } else { Ok(()) }
    })
    .and_then(|link| {
        if !batch.is_empty() {
            flush(&mut batch)?;
        }
        Ok(link.cid)
    });

    match (failure, imported) {
        (Some(error), _) => Err(error.into()),
        (None, Ok(root)) => Ok(root),
        (None, Err(error)) => Err(ReplicationError::Io(std::io::Error::other(error))),
    }
}

/// Returns whether the file at `path` can be read and has the CID `root`.
pub(crate) fn has_content(path: &Path, root: &Cid) -> bool {
    File::open(path).is_ok_and(|mut file| {
        let link = import_file(&Profile::UNIXFS_V1_2025, &mut file, &mut |_, _| Ok(()));
        link.is_ok_and(|link| link.cid == *root)
    })
}

/// Returns true if the error means that stored data is missing or corrupt, as opposed to a failure
/// that a retry may overcome.
pub fn is_damage(error: &ReplicationError) -> bool {
    match error {
        ReplicationError::Backend(error) => {
            matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt)
        }
        ReplicationError::Metadata(MetadataError::Checkpoint(_)) | ReplicationError::Content(_) => {
            true
        }
        _ => false,
    }
}

pub(crate) fn is_full(error: &ReplicationError) -> bool {
    matches!(error, ReplicationError::Backend(error) if error.kind == ErrorKind::Full)
}

/// Returns whether the error means that a local file does not exist.
pub(super) fn is_missing(error: &ReplicationError) -> bool {
    matches!(error, ReplicationError::Io(error) if error.kind() == std::io::ErrorKind::NotFound)
}

/// Returns whether the backend is of a kind that charges a fee for each write.
pub(super) fn charges_per_write(source: &Source<'_>) -> bool {
    kind_named(source.backend.kind()).is_some_and(|kind| kind.fees.is_some())
}

/// Turns the error of a backend that refuses deletions into a success. Use it where the objects
/// that remain do no harm other than taking space.
pub(crate) fn unless_deletion_is_refused(result: Result<()>) -> Result<()> {
    match result {
        Err(ReplicationError::Backend(error)) if Condition::DeletionRefused.is_cause_of(&error) => {
            tracing::debug!(%error, "leaving an object that is no longer needed");
            Ok(())
        }
        result => result,
    }
}

/// A backend, with the bridge through which a thread makes blocking calls to it. It is used for
/// writes as well as reads.
pub struct Source<'s> {
    pub backend: &'s Arc<dyn Backend>,
    pub bridge: &'s Bridge,
}

impl Source<'_> {
    /// Blocks on a backend call, and fails if it makes no progress for [`CALL_DEADLINE`].
    pub fn call<T>(&self, future: impl Future<Output = Result<T, BackendError>>) -> Result<T> {
        match self.bridge.wait_unless_stalled(CALL_DEADLINE, future) {
            Ok(result) => Ok(result?),
            Err(error) => Err(BackendError::new(ErrorKind::Timeout, error.to_string()).into()),
        }
    }

    /// Deletes a name that is no longer needed, unless the credentials allow no deletions.
    pub(crate) fn discard_name(&self, name: &str) -> Result<()> {
        unless_deletion_is_refused(self.call(self.backend.delete_name(name)))
    }

    /// Lists the names under two prefixes concurrently.
    pub(crate) fn names_of_both(
        &self,
        first: &str,
        second: &str,
    ) -> Result<(Vec<(String, Cid)>, Vec<(String, Cid)>)> {
        let first = self.backend.names(first);
        let second = self.backend.names(second);
        self.call(futures_util::future::try_join(first, second))
    }

    /// Reads a block and verifies it against its CID. A mismatch is retried because it may be a
    /// network fault, and `Corrupt` is costly: recovery falls back to an older checkpoint, and
    /// verification deletes the block.
    pub fn block(&self, id: &Cid) -> Result<bytes::Bytes> {
        for _ in 1..READ_ATTEMPTS {
            match self.read_once(id) {
                Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::Corrupt => {}
                result => return result,
            }
        }

        match self.read_once(id) {
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::Corrupt => {
                self.intact_copy(id)?.ok_or_else(|| error.into())
            }
            result => result,
        }
    }

    /// Returns an intact copy of a block, if the backend stores it twice and has one.
    fn intact_copy(&self, id: &Cid) -> Result<Option<bytes::Bytes>> {
        let Some(copies) = self.backend.second_copies() else { return Ok(None) };
        let found = self.call(copies.read_copies(id))?.intact;
        Ok(found.filter(|data| cid::verify(id, data) == cid::Verdict::Match))
    }

    fn read_once(&self, id: &Cid) -> Result<bytes::Bytes> {
        let data = self.call(self.backend.get(id, None))?;
        if cid::verify(id, &data) == cid::Verdict::Match {
            Ok(data)
        } else {
            let message = format!("block {id} is corrupt on the backend");
            Err(BackendError::new(ErrorKind::Corrupt, message).into())
        }
    }

    /// Downloads a file of known size to `path`.
    pub fn file(&self, root: Cid, size: u64, path: &Path) -> Result<()> {
        let link = Link { cid: root, size, tsize: 0 };
        // The walk of the DAG can only fail with a `ContentError`, so a read's own error is kept
        // here.
        let failure = std::cell::Cell::new(None);
        let block = |id: &Cid| {
            self.block(id).map_err(|error| {
                failure.set(Some(error));
                ContentError::Missing(*id)
            })
        };

        let mut out = File::create(path)?;
        let copied = leaves(&link, 0..size, &mut |id| block(id), &mut |leaf| {
            out.write_all(&block(&leaf.cid)?).map_err(ContentError::Io)
        });
        match (failure.take(), copied) {
            (Some(error), _) => Err(error),
            (None, Err(ContentError::Io(error))) => Err(error.into()),
            (None, Err(error)) => Err(error.into()),
            (None, Ok(())) => Ok(out.sync_all()?),
        }
    }

    /// Like [`Source::file`], but takes the size from the root block.
    pub(crate) fn whole_file(&self, root: &Cid, path: &Path) -> Result<()> {
        let data = self.block(root)?;
        let size = if root.codec() == cid::RAW {
            data.len() as u64
        } else {
            let node = parse_node(root, &data)
                .map_err(|error| std::io::Error::other(error.to_string()))?;
            match node {
                Node::File { size, .. } => size,
                _ => return Err(std::io::Error::other(format!("{root} is not a file")).into()),
            }
        };
        self.file(*root, size, path)
    }
}

/// Calls `list` until `expected` accepts the result, at most four times, and returns the last
/// result. A listing can omit an entry that is being replaced, and concluding that the backend has
/// lost it is expensive.
pub(crate) fn relist<T>(list: impl Fn() -> Result<T>, expected: impl Fn(&T) -> bool) -> Result<T> {
    const ATTEMPTS: usize = 4;
    for _ in 1..ATTEMPTS {
        let listed = list()?;
        if expected(&listed) {
            return Ok(listed);
        }
    }
    list()
}
