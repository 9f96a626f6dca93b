//! POSIX operations on top of the namespace, the local store and replication, and the FUSE adapter.
//!
//! - [`Vfs`] has the operations, by inode number and file handle. It is independent of the kernel,
//!   so tests call it directly. Each [`VfsError`] maps to an [`Errno`].
//! - [`Cut`] is a directory tree, or one file, at one moment.
//! - [`fuse`] mounts a volume, and translates the kernel's requests into calls.
//! - [`forward`] sends the calls of a cluster's node to the leader.
//!
//! Writes are buffered in a per-file staging area. When blocks are needed (on close, idle, sync or
//! a CID request), the committer hashes the changed leaves. The commit timer flushes the staged
//! data of files that stay dirty.
//!
//! An operation that may wait runs in *steps*: each step either finishes it, or returns a future to
//! await before the next step. `src/docs/design/glossary.md` defines the other terms of this
//! crate.
//!
//! # Invariants
//!
//! - The committer makes the blocks of a whole batch of files durable with one flush, and only then
//!   updates the root CIDs of the inodes.
//! - After a crash, a file has its last committed or flushed content. As on a local disk, later
//!   writes may survive in part, because the staging file is written in place.
//! - Locks are taken in the order that `lock_order` declares.
//! - A request holds neither a lock nor a thread while it waits for a backend; see
//!   `read::demand_fetch` and `ops::sync`.

mod active;
mod appends;
mod base;
mod block_index;
mod cache;
pub(crate) mod caller;
mod cut;
mod error;
mod filesystem;
pub mod forward;
pub mod fuse;
mod handle;
pub(crate) mod interface;
mod journal;
mod lock_order;
mod methods;
mod node;
mod node_state;
mod ops;
mod options;
mod read;
mod services;
mod shared;
mod write;

pub use self::active::{ActiveVfs, SHARED_TTL};
pub use self::block_index::EngineIndex;
pub use self::cache::kernel::{Invalidation, KernelCache};
pub use self::cut::{BurstSign, Cut};
pub use self::error::{Errno, VfsError};
pub use self::filesystem::{FileInfo, Vfs};
#[cfg(any(test, fuzzing))]
pub use self::forward::fuzz_forwarding;
pub use self::handle::{HandleId, OpenOptions};
pub use self::journal::sealer::ReleaseCause;
pub use self::ops::attr::{SetAttr, StatFs};
pub use self::ops::dir::DirEntry;
pub use self::ops::graft::Making;
pub use self::options::{VfsOptions, VfsParts};
pub use self::read::fetched_blocks::FetchedBlocks;
pub use self::write::commit::ClosedFiles;
pub use self::write::commit_timer::CommitIntervals;
pub use self::write::content_builder::GraftContent;
pub use self::write::crash_recovery::Rollback;

#[cfg(test)]
mod tests;
