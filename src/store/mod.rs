//! The local store: blocks in segment files, written once, and the staging of
//! files that are being written.
//!
//! Two kinds of segment: *flat* (a sealed staging file; leaf `i` at its natural
//! offset, possibly sparse) and *pack* (small blocks and dag-pb nodes, framed
//! as `CARv1`). Blocks are found by a [`BlockIndex`] that the volume supplies.
//! A block enters the index only after its bytes are on stable storage, so
//! after a crash the index never points at bytes that are not there; a pack's
//! unindexed tail is cut at open. A block is hashed at its first use after a
//! restart, not on each read.
//!
//! Not here: which file has which content, replication, and deciding what is
//! garbage.

mod cache;
mod disk;
mod error;
mod file_pool;
mod gc;
mod index;
mod layout;
mod local;
mod options;
mod recover;
pub(crate) mod reindex;
mod segments;
#[cfg(test)]
pub(crate) mod sim;
mod staging;
mod verify;

pub use self::cache::admission::Kept;
pub use self::error::StoreError;
pub use self::gc::mark_set::MarkSet;
pub use self::gc::retired_files::Unlinked;
pub use self::gc::sweep::{CollectReport, Collection, CommitGuard, Hold};
pub use self::index::{BlockIndex, IndexChange, IndexMark, Location, MemoryIndex};
pub use self::local::{LocalStore, PackTicket, StoreUsage, VerifyProblem};
pub use self::options::StoreOptions;
pub(crate) use self::reindex::{copy_index, reindex};
pub use self::staging::base::BaseReader;
pub use self::staging::leaf_reader::LeafReader;
pub use self::staging::overlay::{SealedLeaf, StagedLeaves, Staging, StagingOptions};
pub use self::staging::record::StagedPages;
pub use self::staging::retired::Aside;

#[cfg(test)]
mod crash_tests;
#[cfg(test)]
mod local_tests;
