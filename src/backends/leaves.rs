//! Blocks that are read when their turn comes.

use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinHandle;

use super::backend::Backend;
use super::error::{BackendError, ErrorKind};
use crate::types::{Block, Cid};

/// Leaves that are in memory at a time where a place takes them only so.
const CONCURRENCY: usize = 8;

/// Gives the bytes of blocks.
pub trait Source: Send + Sync + 'static {
    /// The bytes of a block, which match its CID. Blocks the thread.
    ///
    /// # Errors
    /// Whatever the reason is; the put ends with it.
    fn read(&self, id: &Cid) -> Result<Bytes, BackendError>;
}

/// Blocks that link to nothing, and that are read while they are sent: one call takes many
/// of them with the memory of a few.
#[derive(Clone)]
pub struct Leaves {
    rows: Arc<[(Cid, u64)]>,
    source: Arc<dyn Source>,
}

impl Leaves {
    /// These, each with its length.
    pub fn new(rows: Vec<(Cid, u64)>, source: Arc<dyn Source>) -> Self {
        Self { rows: rows.into(), source }
    }

    /// Each with its length, in order.
    #[must_use]
    pub fn rows(&self) -> &[(Cid, u64)] {
        &self.rows
    }

    /// Of all of them.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.rows.iter().map(|(_, len)| len).sum()
    }

    /// Those for which `wanted` says so, in their order.
    #[must_use]
    pub fn only(&self, wanted: impl IntoIterator<Item = bool>) -> Self {
        let rows = self.rows.iter().zip(wanted).filter(|(_, wanted)| *wanted);
        Self { rows: rows.map(|(row, _)| *row).collect(), source: Arc::clone(&self.source) }
    }

    /// Reads one. Blocks the thread.
    pub(super) fn read(&self, (id, len): (Cid, u64)) -> Result<Bytes, BackendError> {
        let data = self.source.read(&id)?;
        if data.len() as u64 == len {
            return Ok(data);
        }
        let message = format!("{id} has {} bytes here, and should have {len}", data.len());
        Err(BackendError::new(ErrorKind::Corrupt, message))
    }

    /// Begins to read one; called within a runtime.
    pub(super) fn begin(&self, row: (Cid, u64)) -> JoinHandle<Result<Bytes, BackendError>> {
        let leaves = self.clone();
        tokio::task::spawn_blocking(move || leaves.read(row))
    }

    /// Puts them a few at a time.
    pub(super) async fn put_by_parts<B: Backend + ?Sized>(
        &self,
        backend: &B,
    ) -> Result<(), BackendError> {
        for rows in self.rows.chunks(CONCURRENCY) {
            let mut blocks = Vec::with_capacity(rows.len());
            for row in rows {
                blocks.push(Block { cid: row.0, data: join_read(self.begin(*row).await)? });
            }
            backend.put_many(&blocks).await?;
        }
        Ok(())
    }
}

/// What became of a reading.
pub(super) fn join_read(
    read: Result<Result<Bytes, BackendError>, tokio::task::JoinError>,
) -> Result<Bytes, BackendError> {
    read.unwrap_or_else(|cut| {
        let message = format!("the reading of a block was cut off: {cut}");
        Err(BackendError::new(ErrorKind::Other, message))
    })
}
