//! The [`Backend`] trait and the types in its signatures.
//!
//! A backend is a storage location that holds replicas: a directory, a bucket, an IPFS node and so
//! on. It stores immutable blocks under their CIDs, and a few mutable names that point to CIDs.
//!
//! Each kind of storage implements the required methods. The provided methods are optimisations
//! and optional features, and their defaults suit a store that keeps one object per block.
//!
//! What only some backends have is in separate traits, each of which [`Backend`] returns from one
//! accessor: [`JournalStore`], [`PackLayout`] and [`ObjectService`].

use std::ops::Range;
use std::time::SystemTime;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::error::Result;
use super::journal::JournalStore;
use super::layout::pack_layout::PackLayout;
use super::layout::second_copies::SecondCopies;
use super::leaves::Leaves;
use super::notice::Notice;

/// The arrangement of blocks in a backend's storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Layout {
    /// One object per block.
    Blocks,
    /// One object per block, plus one record per batch, so a batch is cheaper than separate puts.
    Batches,
    /// Indexed archives that each hold many blocks.
    Packs,
}

/// The operations and guarantees that a backend supports.
#[expect(clippy::struct_excessive_bools, reason = "each is a separate ability")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities {
    /// The arrangement of blocks in storage.
    pub layout: Layout,
    /// `get` serves a range without transferring the whole block.
    pub range_reads: bool,
    /// `list` is supported.
    pub list: bool,
    /// `delete` is supported.
    pub delete: bool,
    /// The backend checks hashes on write, so a block that it reports as present counts as verified
    /// by the service.
    pub verifies: bool,
    /// A successful `put` survives a crash of the backend.
    pub durable: bool,
    /// Writes are currently rejected, because of a read-only mount, permissions or a setting.
    pub read_only: bool,
    /// The device, host, bucket or account. Replicas in the same failure domain count as one.
    pub failure_domain: String,
    /// Number of concurrent puts that the backend handles efficiently.
    pub parallel_puts: usize,
}

/// Result of an existence check. `Unknown` must not change any recorded state, so that an outage
/// is never taken for a loss of data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// The block exists and has this length in bytes.
    Present(u64),
    /// The block definitely does not exist.
    Absent,
    /// The backend could not determine whether the block exists.
    Unknown,
}

/// Space usage of a backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Bytes used by Cairn, if known.
    pub used_bytes: Option<u64>,
    /// Total capacity in bytes, if known.
    pub capacity_bytes: Option<u64>,
    /// Free bytes available to Cairn, if known.
    pub available_bytes: Option<u64>,
}

/// One page of a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListPage {
    /// Blocks with their lengths.
    pub blocks: Vec<(Cid, u64)>,
    /// Cursor for the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// A special request that `cairn backend test` makes explicitly, because storing a few blocks would
/// not exercise it.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trial {
    /// An upload of this many bytes. The trial does not apply if that is 0.
    FullPack(usize),
    /// A batch deletion with keys that do not exist.
    BatchDelete,
    /// An upload that is damaged in transit. A store that accepts it gets a notice.
    WrongChecksum,
}

/// A content-addressed block store.
///
/// Calls may run concurrently, and every call is idempotent. Dropping a future cancels the call and
/// never leaves a partial write visible.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Returns the backend kind, such as `local`, `dir`, `memory` or `s3`.
    fn kind(&self) -> &'static str;

    /// Returns the address for display, without secrets.
    fn location(&self) -> String;

    /// Returns the identity of the underlying storage, if it has one. Two URLs that reach the same
    /// storage give the same ID.
    fn id(&self) -> Option<Uuid> {
        None
    }

    /// Returns the capabilities detected when the backend was opened.
    fn capabilities(&self) -> Capabilities;

    /// Stores a block and returns once it is durable.
    ///
    /// Succeeds if the block already exists with the right length, so a corrupt replica must be
    /// deleted before it is uploaded again. The caller must ensure that the data matches the CID.
    async fn put(&self, block: &Block) -> Result<()>;

    /// Stores several blocks and returns once all are durable. Pack layouts write them together.
    ///
    /// After a crash, a DAG node is present only if the earlier blocks that it links to are
    /// present. Unrelated blocks may be written in any order.
    async fn put_many(&self, blocks: &[Block]) -> Result<()> {
        for block in blocks {
            self.put(block).await?;
        }
        Ok(())
    }

    /// Returns the minimum length at which leaves should be uploaded with `put_leaves`, or `None`
    /// if they never should.
    fn leaves_from(&self) -> Option<u64> {
        None
    }

    /// Stores leaves that were just found to be absent, reading them during the upload.
    ///
    /// Behaves like `put_many`, except that an existing object under a leaf's key may be kept,
    /// whatever it contains.
    async fn put_leaves(&self, leaves: &Leaves) -> Result<()> {
        leaves.put_by_parts(self).await
    }

    /// Returns a block's data without verifying it. `range` must be within the block.
    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes>;

    /// Returns the presence of each block, in the order of `cids`.
    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>>;

    /// Deletes a block. Succeeds if the block does not exist.
    async fn delete(&self, cid: &Cid) -> Result<()>;

    /// Deletes several blocks in any order. After an error, the state of each is unknown.
    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        for cid in cids {
            self.delete(cid).await?;
        }
        Ok(())
    }

    /// Returns one page of the block listing. After an error, nothing is known about the remaining
    /// blocks.
    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage>;

    /// Durably points `name` at a CID. A name has at most 200 bytes from `a-z0-9-_./`.
    async fn put_name(&self, name: &str, cid: &Cid) -> Result<()>;

    /// Returns the names that start with `prefix`, sorted, with their CIDs. A damaged name, or a
    /// foreign file among the names, is listed with [`of_nothing`](cairnfs_base::types::cid::of_nothing).
    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>>;

    /// Deletes a name. Succeeds if the name does not exist.
    async fn delete_name(&self, name: &str) -> Result<()>;

    /// Returns the space usage.
    async fn usage(&self) -> Result<Usage>;

    /// Checks as cheaply as possible that the backend is reachable and writable.
    async fn probe(&self) -> Result<()>;

    /// Runs one compaction step, for layouts where deleting a block does not free its space.
    /// Returns `true` if more work remains.
    async fn compact(&self) -> Result<bool> {
        Ok(false)
    }

    /// Returns the storage for the replicated journal. Without one, acknowledgements wait for
    /// blocks and checkpoints.
    #[doc(hidden)]
    fn journal(&self) -> Option<&dyn JournalStore> {
        None
    }

    /// Like `presence`, to plan an upload. To save requests it may report a stored block as absent.
    #[doc(hidden)]
    async fn presence_for_upload(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        self.presence(cids).await
    }

    /// Returns the operations on packs, if the backend has the pack layout.
    ///
    /// A wrapper must not return the inner backend's, because those calls would bypass it.
    #[doc(hidden)]
    fn pack_layout(&self) -> Option<&dyn PackLayout> {
        None
    }

    /// Returns the object storage service at the bottom of this backend, if there is one.
    #[doc(hidden)]
    fn object_service(&self) -> Option<&dyn ObjectService> {
        None
    }
}

impl dyn Backend {
    /// Returns the warnings of the [`ObjectService`], if there is one. Makes no request.
    #[doc(hidden)]
    pub fn notices(&self) -> Vec<Notice> {
        self.object_service().map(ObjectService::notices).unwrap_or_default()
    }

    /// Returns the second copies of the [`PackLayout`], if there is one and it keeps them.
    #[doc(hidden)]
    pub fn second_copies(&self) -> Option<&dyn SecondCopies> {
        self.pack_layout()?.second_copies()
    }
}

/// Diagnostics of an object storage service, such as S3.
///
/// No method touches a volume's data, so layouts and middleware pass the service on unchanged.
#[async_trait]
pub trait ObjectService: Send + Sync {
    /// Returns whether the service has confirmed a checksum of the uploads so far.
    fn confirms_checksums(&self) -> bool;

    /// Returns the warnings that have been collected for the operator. Makes no request.
    fn notices(&self) -> Vec<Notice>;

    /// Returns when the earliest S3 Object Lock on its objects ends, if that is known. Makes no
    /// request.
    fn locked_until(&self) -> Option<SystemTime>;

    /// Runs a trial on scratch objects. Returns `false` if it does not apply to this service.
    async fn run_trial(&self, trial: Trial) -> Result<bool>;
}
