//! Quotas: limits on the bytes and inodes below a directory.
//!
//! A quota's limits are an extended attribute of its directory, so checkpoints
//! carry them; what is used is row `U`, written with each change of it. Bytes are
//! the lengths of regular files; the directory itself does not count.
//!
//! An inode is charged to the quotas above the directory that its row names as
//! its parent (its *chain*); one without a name to those that it was charged to
//! when it lost it, which its orphan row lists. A directory, and an inode with
//! several names, never moves between two chains. So a chain changes only when a
//! quota is set or removed, and can be cached until then.
//!
//! What is written and not committed is *staged*: held in memory alone, and moved
//! to what is used by the commit. Limits are compared under one lock, at a
//! transaction's commit and when growth is staged: writers side by side never
//! exceed them.

mod charge;
pub(crate) mod ledger;
pub(super) mod manage;
pub(crate) mod records;
mod usage;
