//! The local store: write-once segment files that hold blocks, and staging for files that are being
//! written. Higher layers map files to content, replicate it, and decide which blocks are garbage.
//!
//! Writes first go to a staging file. Once its leaves are hashed, it is *sealed*: made immutable
//! and renamed into the store, without a copy.
//!
//! There are two kinds of segment. A *flat* segment is a sealed staging file, possibly sparse, with
//! each leaf at its offset in the user's file. A *pack* holds small blocks and dag-pb nodes in
//! `CARv1` framing.
//!
//! - [`LocalStore`] is the entry point. It locates blocks through a [`BlockIndex`] that the volume
//!   supplies.
//! - [`Staging`] holds the uncommitted data of one file.
//! - [`Hold`] and [`CommitGuard`] protect blocks from garbage collection.
//!
//! # Invariants
//!
//! - A block enters the index only after its data is on stable storage, so the index never points
//!   to missing data after a crash. The unindexed tail of a pack is truncated on open.
//! - A read from the disk is verified by the block's checksums, or else by its hash.
//! - Garbage collection frees no location that a reader is still using.

mod cache;
mod disk;
mod error;
mod file_pool;
mod gc;
mod index;
mod layout;
mod local;
#[cfg(any(test, feature = "testing"))]
mod memory_index;
mod options;
mod range_read;
mod recover;
pub mod reindex;
mod segments;
#[cfg(any(test, feature = "testing"))]
pub mod sim;
mod staging;
mod usage;
mod used_bytes;
mod verify;

pub use self::cache::admission::Kept;
pub use self::cache::upcoming::UpcomingLeaves;
pub use self::error::StoreError;
pub use self::gc::mark_set::MarkSet;
pub use self::gc::retained::RetainedBlocks;
pub use self::gc::retired_files::Unlinked;
pub use self::gc::sweep::{CollectReport, Collection, CommitGuard, Hold};
pub use self::index::{BlockIndex, IndexChange, IndexMark, Location};
pub use self::layout::parse_staging_name;
pub use self::local::{LocalStore, PackTicket, StoreUsage, VerifyProblem};
pub use self::local::{RESERVE_BYTES, space_reserve};
#[cfg(any(test, feature = "testing"))]
pub use self::memory_index::MemoryIndex;
pub use self::options::StoreOptions;
pub use self::reindex::{copy_index, reindex};
pub use self::staging::base::{BaseReader, NoBase};
pub use self::staging::frozen::FrozenStaging;
pub use self::staging::leaf_reader::LeafReader;
pub use self::staging::overlay::{SealedLeaf, StagedLeaves, Staging, StagingOptions};
pub use self::staging::record::StagedPages;
pub use self::staging::retired::Aside;

#[cfg(test)]
mod crash_tests;
#[cfg(test)]
mod local_tests;
