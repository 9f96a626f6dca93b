//! Quotas: limits on the bytes and inodes below a directory.
//!
//! A quota's limits are stored in an extended attribute of its directory, so checkpoints include
//! them. Its usage is stored in a separate row, written with every change. Bytes are the sizes of
//! regular files; the directory itself is not counted.
//!
//! An inode is charged to the quotas at and above its recorded parent, called its *chain*. An
//! orphan stays charged to the chain that it had when it was unlinked, which its orphan row lists.
//! Directories and hard-linked inodes never move between chains. A directory's chain therefore
//! changes only when a quota is set or removed, and can be cached until then.
//!
//! Growth that is written but not committed is *staged growth*: it is tracked only in memory, and
//! the commit converts it to usage. Limits are checked under one lock, both at commit and when
//! growth is staged, so concurrent writers cannot exceed them.

pub(crate) mod charge;
pub(crate) mod ledger;
pub(crate) mod manage;
pub(crate) mod records;
pub(crate) mod usage;
