//! A file, directory or special file that an import creates.

use crate::content::Link;
use crate::types::{FileKind, Timestamp};

/// A content of a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportContent {
    /// Its root.
    pub link: Link,
    /// Blocks of its DAG, duplicates counted.
    pub blocks: u64,
    /// Name of the profile that makes this tree, so that a rebuild can go on from
    /// it; empty when that is the profile that was planned for; `foreign` when
    /// none does (change such a file by importing it anew).
    pub profile: String,
}

/// A file, directory or other node to make.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportNode {
    /// Its kind.
    pub kind: FileKind,
    /// Permission bits, where the archive has them.
    pub mode: Option<u32>,
    /// Owner, where the archive has it.
    pub uid: Option<u32>,
    /// Group, where the archive has it.
    pub gid: Option<u32>,
    /// Device number.
    pub rdev: u32,
    /// Access time.
    pub atime: Option<Timestamp>,
    /// Modification time.
    pub mtime: Option<Timestamp>,
    /// Change time. POSIX has no way to set it.
    pub ctime: Option<Timestamp>,
    /// Creation time.
    pub btime: Option<Timestamp>,
    /// Target of a symlink.
    pub target: Vec<u8>,
    /// Extended attributes.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// Content of a file; `None` is empty.
    pub content: Option<ImportContent>,
}

impl ImportNode {
    pub(super) fn of(kind: FileKind) -> Self {
        Self {
            kind,
            mode: None,
            uid: None,
            gid: None,
            rdev: 0,
            atime: None,
            mtime: None,
            ctime: None,
            btime: None,
            target: Vec::new(),
            xattrs: Vec::new(),
            content: None,
        }
    }
}
