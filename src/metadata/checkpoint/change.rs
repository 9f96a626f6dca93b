//! The [`Change`] type: one row of a checkpoint, as it is written and restored.

use cairnfs_base::types::{Cid, Ino, Name};

use crate::events::record::EventRecord;
use crate::records::{ContentRecord, DentryRecord, InodeRecord};

/// One row of a checkpoint. A `None` value is a deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A row of `inodes`.
    Inode(Ino, Option<InodeRecord>),
    /// A row of `dentries`, keyed by parent directory and name.
    Dentry(Ino, Name, Option<DentryRecord>),
    /// A row of `xattrs`: inode, name and value.
    Xattr(Ino, Vec<u8>, Option<Vec<u8>>),
    /// A row of `contents` with its rows of `copies`.
    Content(Cid, Option<ContentRecord>),
    /// A row of `events`.
    Event(u64, EventRecord),
}
