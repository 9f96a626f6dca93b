//! POSIX operations over namespace, store and replication, with no kernel in
//! sight: tests drive this API directly.
//!
//! A file being written lives in a staging; when blocks are needed (close,
//! idle, sync, a CID that is asked for) the committer hashes what changed, makes
//! the blocks durable (many files, one flush), and only then gives the inodes
//! their new roots. The commit timer flushes the stagings of files that stay
//! dirty. After a crash a file has its last committed or flushed content; bytes
//! written after a flush may be there in part, as on a local disk, because the
//! staging file is written in place.
//!
//! Locks: a directory's stripe, then one inode's state. Only the committer
//! holds several inodes' states, in the order of their numbers. Neither a lock
//! nor a thread is held while a backend is waited for: `read::demand_fetch` and `ops::steps`.

mod block_index;
mod cache;
mod error;
mod filesystem;
mod handle;
mod node;
mod ops;
mod options;
mod policy_walker;
mod read;
mod write;

pub use self::block_index::EngineIndex;
pub use self::cache::kernel::KernelCache;
pub use self::error::{Errno, VfsError};
pub use self::filesystem::{FileInfo, Vfs};
pub use self::handle::{HandleId, OpenOptions};
pub use self::ops::attr::{SetAttr, StatFs};
pub use self::ops::dir::DirEntry;
pub use self::ops::graft::{GraftContent, HIDDEN, Making};
pub use self::options::{VfsOptions, VfsParts};
pub use self::read::fetched_blocks::Brought;
pub(crate) use self::write::commit_timer::CommitIntervals;

#[cfg(test)]
mod tests;
