//! The inconsistencies that a check can report.
//!
//! In each variant, `said` is the value that is stored, and `found` is the value that the check
//! derived from other rows.

use cairnfs_base::types::{Cid, Ino};

/// An inconsistency in the metadata.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// A directory entry refers to a missing inode.
    #[error("entry {name} in directory {parent} refers to inode {ino}, which does not exist")]
    DanglingName {
        /// The directory that contains the entry.
        parent: Ino,
        /// The name, escaped.
        name: String,
        /// The missing inode.
        ino: Ino,
    },
    /// An inode's link count does not match its directory entries.
    #[error("inode {ino} has {found} links, but its record says {said}")]
    LinkCount {
        /// The affected inode.
        ino: Ino,
        /// Actual link count. For a directory, 2 plus the number of subdirectories.
        found: u32,
        /// Recorded link count.
        said: u32,
    },
    /// A directory's recorded entry count is wrong.
    #[error("directory {ino} has {found} entries, but its record says {said}")]
    EntryCount {
        /// The affected directory.
        ino: Ino,
        /// Actual number of entries.
        found: u64,
        /// Recorded number of entries.
        said: u64,
    },
    /// An inode has no directory entry but is not an orphan.
    #[error("inode {ino} has no directory entry, but its record says {said} links")]
    Nameless {
        /// The affected inode.
        ino: Ino,
        /// Recorded link count.
        said: u32,
    },
    /// A directory entry's file type differs from its inode's.
    #[error("entry {name} in directory {parent} has the wrong file type for inode {ino}")]
    Kind {
        /// The directory that contains the entry.
        parent: Ino,
        /// The name, escaped.
        name: String,
        /// The inode that the entry refers to.
        ino: Ino,
    },
    /// An inode's recorded parent is not the directory that links to it.
    #[error("inode {ino} is linked from directory {found}, but its record says {said}")]
    Parent {
        /// The affected inode.
        ino: Ino,
        /// The directory that links to it.
        found: Ino,
        /// Recorded parent.
        said: Ino,
    },
    /// A directory has several names, or is its own ancestor.
    #[error("directory {ino} is not linked into the tree exactly once: {reason}")]
    Directory {
        /// The affected directory.
        ino: Ino,
        /// Description of the problem.
        reason: &'static str,
    },
    /// A derived row is missing, stale or wrong.
    #[error("index row {key} is {what}")]
    Index {
        /// The row's key, escaped.
        key: String,
        /// Description of the problem, such as "missing", "stale" or "wrong".
        what: &'static str,
    },
    /// Inode numbers could be allocated twice.
    #[error("the next inode number is {said}, but inode {highest} exists")]
    NextNumber {
        /// The highest inode number in use.
        highest: Ino,
        /// The next number that would be reserved.
        said: u64,
    },
    /// A content record's reference count is wrong.
    #[error("content {root} is used by {found} files, but its record says {said}")]
    ReferenceCount {
        /// Root CID of the record.
        root: Cid,
        /// Actual number of referring files.
        found: u64,
        /// Recorded reference count.
        said: u64,
    },
    /// A file refers to a root that has no content record.
    #[error("inode {ino} refers to content {root}, which has no record")]
    UnknownContent {
        /// The affected file.
        ino: Ino,
        /// The root CID that has no record.
        root: Cid,
    },
    /// A quota's recorded usage is wrong.
    #[error("quota usage of directory {ino} is {found}, but its record says {said}")]
    Quota {
        /// The quota's directory.
        ino: Ino,
        /// Actual usage.
        found: String,
        /// Recorded usage.
        said: String,
    },
    /// The volume-wide counters are wrong.
    #[error("the volume's counters differ from its rows")]
    Counters,
    /// A row cannot be decoded. Repair leaves it unchanged.
    #[error("a row is damaged: {0}")]
    Damaged(String),
}

impl Problem {
    /// Returns whether [`Namespace::check`](crate::Namespace::check) can repair this from
    /// other rows.
    pub fn is_repairable(&self) -> bool {
        !matches!(self, Self::Directory { .. } | Self::UnknownContent { .. } | Self::Damaged(_))
    }
}
