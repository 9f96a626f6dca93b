//! The [`Change`] type: one row of a checkpoint, as it is written and restored.

use crate::metadata::events::record::EventRecord;
use crate::metadata::records::{ContentRecord, DentryRecord, InodeRecord};
use crate::types::{Cid, Ino, Name};

/// One row of a checkpoint; `None` means that it is gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Of table `inodes`.
    Inode(Ino, Option<InodeRecord>),
    /// Of table `dentries`: the directory and the name.
    Dentry(Ino, Name, Option<DentryRecord>),
    /// Of table `xattrs`: inode, name, value.
    Xattr(Ino, Vec<u8>, Option<Vec<u8>>),
    /// Of tables `contents` and `copies`.
    Content(Cid, Option<ContentRecord>),
    /// Of table `events`.
    Event(u64, EventRecord),
}
