//! The traits of a storage engine: point reads, snapshots and optimistic transactions.
//!
//! An engine holds all the metadata of a volume as rows. It also holds the block index. A commit is
//! atomic and visible at once, but is only guaranteed to be durable after [`Engine::persist`].

use std::ops::ControlFlow;

use crate::error::{MetadataError, Result};

/// How many times [`transact`] tries a transaction that keeps conflicting.
const MAX_ATTEMPTS: usize = 64;

/// An ordered key-value store. Keys are compared as bytes.
pub trait Engine: Send + Sync + 'static {
    /// Returns the latest committed value of `key`.
    ///
    /// # Errors
    /// Returns `Storage` if the engine fails.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Returns a consistent point-in-time view.
    ///
    /// # Errors
    /// Returns `Storage` if the engine fails.
    fn snapshot(&self) -> Result<Box<dyn Reader + '_>>;

    /// Begins an optimistic transaction. Reads see a snapshot plus the transaction's own writes.
    /// The commit conflicts if a key or range that it read has changed since.
    ///
    /// # Errors
    /// Returns `Storage` if the engine fails.
    fn begin(&self) -> Result<Box<dyn Transaction + '_>>;

    /// Begins a transaction of unlimited size, which must not write to the block index. It may
    /// neither see its own writes nor detect conflicts, so the caller must ensure that nothing else
    /// changes its rows.
    ///
    /// # Errors
    /// Returns `Storage` if the engine fails.
    fn begin_bulk(&self) -> Result<Box<dyn Transaction + '_>> {
        self.begin()
    }

    /// Blocks until everything committed before the call is on stable storage. Concurrent calls
    /// share one flush.
    ///
    /// A failure poisons the engine, so that no later call succeeds. The kernel reports a failed
    /// fsync only once (see `PostgreSQL`'s fsync findings of 2018).
    ///
    /// # Errors
    /// Fails with `Storage` or `NoSpace`.
    fn persist(&self) -> Result<()>;

    /// Blocks while the engine is behind on flushing (backpressure). Call this before each write
    /// transaction with no lock held, so that commits do not have to wait.
    ///
    /// # Errors
    /// Returns `Storage` if the engine fails.
    fn admit(&self) -> Result<()> {
        Ok(())
    }

    /// Allows the engine to drop the rows in `start..end` at any time. The range must no longer be
    /// needed or written, and it replaces any earlier range. Returns false if the engine does not
    /// support expiry; the caller must then delete the rows.
    fn expire(&self, _start: &[u8], _end: &[u8]) -> bool {
        false
    }

    /// Returns the bytes of changes buffered in memory for a later flush.
    fn write_buffer_bytes(&self) -> u64 {
        0
    }

    /// Describes the first damage that a read has met, if there was any.
    #[doc(hidden)]
    fn damage(&self) -> Option<String> {
        None
    }

    /// Returns a guard. While it exists, any commit may use the disk space that is otherwise
    /// reserved for deletions.
    #[doc(hidden)]
    fn reclaiming(&self) -> Box<dyn Send> {
        Box::new(())
    }
}

/// Read access to a snapshot.
pub trait Reader {
    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Returns `Storage` if the engine fails.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Visits `start..end` in key order until `visit` breaks.
    ///
    /// # Errors
    /// Returns `Storage` if the engine fails.
    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<()>;
}

/// The outcome of a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Commit {
    /// All writes are visible.
    Done,
    /// No write was applied, because something that the transaction read has changed. Retry it.
    Conflict,
}

/// An atomic set of reads and writes.
pub trait Transaction: Reader {
    /// Sets `key` at commit.
    fn put(&mut self, key: &[u8], value: &[u8]);

    /// Removes `key` at commit.
    fn delete(&mut self, key: &[u8]);

    /// Validates the reads and applies the writes.
    ///
    /// # Errors
    /// Fails with `Storage` or `NoSpace`. No write is visible in that case.
    fn commit(self: Box<Self>) -> Result<Commit>;
}

/// Runs `body` in a transaction, retrying on conflict for up to 64 attempts. An error from `body`
/// aborts the transaction.
///
/// # Errors
/// Fails with `Contended`, `Storage` or any error from `body`.
pub fn transact<T>(
    engine: &dyn Engine,
    mut body: impl FnMut(&mut dyn Transaction) -> Result<T>,
) -> Result<T> {
    for _ in 0..MAX_ATTEMPTS {
        engine.admit()?;
        let mut transaction = engine.begin()?;
        let value = body(transaction.as_mut())?;
        if transaction.commit()? == Commit::Done {
            return Ok(value);
        }
    }
    Err(MetadataError::Contended)
}

impl Commit {
    /// Fails on a conflict, for a transaction that can have no concurrent writer of its rows.
    pub(crate) fn require(self) -> Result<()> {
        if self == Self::Done { Ok(()) } else { Err(MetadataError::Contended) }
    }
}
