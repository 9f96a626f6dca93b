//! Leaf blocks that are read lazily during an upload, to bound memory use.
//!
//! A *row* is the CID and the length of one leaf. [`Leaves`] holds only the rows, and a backend
//! reads the data of each from a [`Source`] when it is ready to send it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use tokio::task::JoinHandle;

use super::backend::Backend;
use super::error::{BackendError, ErrorKind, Result};

/// Number of leaves buffered per batch for backends that cannot stream an upload.
const BATCH_LEAVES: usize = 8;

/// Supplies block data for [`Leaves`].
pub trait Source: Send + Sync + 'static {
    /// Returns the data of a block, which must match its CID. Blocks the calling thread.
    ///
    /// # Errors
    /// Any error aborts the upload and is returned to its caller.
    fn read(&self, id: &Cid) -> Result<Bytes>;
}

/// A list of blocks without links, whose data is read during the upload. One call can upload many
/// blocks while holding only a few in memory.
#[derive(Clone)]
pub struct Leaves {
    rows: Arc<[(Cid, u64)]>,
    source: Arc<dyn Source>,
    trailer: Arc<Trailer>,
}

/// The blocks that the caller would upload after the leaves. To save a request, a backend may store
/// them together with the leaves, and then sets `is_stored`.
#[derive(Default)]
struct Trailer {
    blocks: Vec<Block>,
    is_stored: AtomicBool,
}

impl Leaves {
    /// Creates a list from `(CID, length)` pairs and the source of their data.
    pub fn new(rows: Vec<(Cid, u64)>, source: Arc<dyn Source>) -> Self {
        Self { rows: rows.into(), source, trailer: Arc::default() }
    }

    /// Attaches the blocks that the caller would upload after the leaves, such as their roots.
    #[must_use]
    pub fn with_trailer(self, blocks: Vec<Block>) -> Self {
        Self { trailer: Arc::new(Trailer { blocks, ..Trailer::default() }), ..self }
    }

    /// Returns the same leaves and trailer, for a backend that has stored none of them.
    #[must_use]
    pub fn for_another_backend(&self) -> Self {
        self.clone().with_trailer(self.trailer.blocks.clone())
    }

    /// Uploads the leaves, and the trailer in a call of its own unless the backend has stored it
    /// with them.
    pub async fn put_with_trailer(&self, backend: &dyn Backend) -> Result<()> {
        if !self.rows.is_empty() {
            backend.put_leaves(self).await?;
        }
        match self.pending_trailer() {
            [] => Ok(()),
            blocks => backend.put_many(blocks).await,
        }
    }

    /// Returns the trailer, unless the backend has stored it.
    pub fn pending_trailer(&self) -> &[Block] {
        if self.trailer.is_stored.load(Ordering::Acquire) { &[] } else { &self.trailer.blocks }
    }

    /// Records that the backend has stored the trailer, so that the caller need not upload it.
    pub(super) fn note_trailer_stored(&self) {
        self.trailer.is_stored.store(true, Ordering::Release);
    }

    /// Returns the `(CID, length)` pairs in order.
    #[must_use]
    pub fn rows(&self) -> &[(Cid, u64)] {
        &self.rows
    }

    /// Returns the total length in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.rows.iter().map(|(_, len)| len).sum()
    }

    /// Returns the total length of the leaves and the trailer, in bytes.
    #[must_use]
    pub fn bytes_with_trailer(&self) -> u64 {
        self.bytes() + self.trailer.blocks.iter().map(|block| block.data.len() as u64).sum::<u64>()
    }

    /// Returns the leaves whose entry in `wanted` is `true`, in the same order.
    #[must_use]
    pub fn only(&self, wanted: impl IntoIterator<Item = bool>) -> Self {
        let rows = self.rows.iter().zip(wanted).filter(|(_, wanted)| *wanted);
        Self::new(rows.map(|(row, _)| *row).collect(), Arc::clone(&self.source))
    }

    /// Returns a list of the leaves in `rows`, with the same source.
    pub(super) fn with_rows(&self, rows: &[(Cid, u64)]) -> Self {
        Self::new(rows.to_vec(), Arc::clone(&self.source))
    }

    /// Reads one leaf and checks its length. Blocks the calling thread.
    pub(super) fn read(&self, id: Cid, len: u64) -> Result<Bytes> {
        let data = self.source.read(&id)?;
        if data.len() as u64 == len {
            return Ok(data);
        }
        let message = format!("{id} has {} bytes locally, expected {len}", data.len());
        Err(BackendError::new(ErrorKind::Corrupt, message))
    }

    /// Starts reading one leaf on the blocking pool. Must be called within a Tokio runtime.
    pub(super) fn begin(&self, id: Cid, len: u64) -> JoinHandle<Result<Bytes>> {
        let leaves = self.clone();
        tokio::task::spawn_blocking(move || leaves.read(id, len))
    }

    /// Uploads the leaves in small batches with `put_many`.
    pub(super) async fn put_by_parts<B: Backend + ?Sized>(&self, backend: &B) -> Result<()> {
        for rows in self.rows.chunks(BATCH_LEAVES) {
            let mut blocks = Vec::with_capacity(rows.len());
            for &(cid, len) in rows {
                let data = join_read(self.begin(cid, len).await)?;
                blocks.push(Block { cid, data });
            }
            backend.put_many(&blocks).await?;
        }
        Ok(())
    }
}

/// Flattens the result of a read task, mapping a panic or cancellation to an error.
pub(super) fn join_read(read: Result<Result<Bytes>, tokio::task::JoinError>) -> Result<Bytes> {
    read.unwrap_or_else(|error| {
        let message = format!("a block read was interrupted: {error}");
        Err(BackendError::new(ErrorKind::Other, message))
    })
}
