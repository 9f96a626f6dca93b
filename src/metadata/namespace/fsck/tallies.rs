//! What a check counts for each inode and each content.

use std::collections::HashMap;

use cairnfs_base::types::{Cid, FileKind, Ino, Name};

use crate::records::DentryRecord;

/// An inode's link information, as derived from directory entries.
#[derive(Default)]
pub(super) struct LinkSummary {
    /// The number of entries that refer to the inode.
    pub names: u32,
    /// The directory that contains one of its links.
    pub parent: u64,
    /// For a directory, the number of its entries.
    pub entries: u64,
    /// For a directory, the total length of its entries' names.
    pub name_bytes: u64,
    pub subdirectories: u32,
    /// For a directory, the first unused cookie.
    pub next_cookie: u64,
}

impl LinkSummary {
    /// Returns the number of names of `ino`, where a top directory counts as having one.
    pub(super) fn name_count(&self, ino: Ino) -> u32 {
        self.names + u32::from(is_top(ino))
    }
}

/// Returns whether `ino` is one of the two directories that have no entry.
pub(super) fn is_top(ino: Ino) -> bool {
    matches!(ino, Ino::ROOT | Ino::SNAPSHOTS)
}

/// The references to one content that a pass has found.
pub(super) struct References {
    pub count: u64,
    /// The ignored files with the content, which `count` does not include.
    pub ignored: u64,
    /// The first file that refers to it.
    pub ino: Ino,
}

/// Returns the references that have been found to `root`, which the file `ino` has.
pub(super) fn references_to(
    refs: &mut HashMap<Cid, References>,
    root: Cid,
    ino: Ino,
) -> &mut References {
    refs.entry(root).or_insert(References { count: 0, ignored: 0, ino })
}

pub(super) fn count_entry(directory: &mut LinkSummary, name: &Name, dentry: &DentryRecord) {
    directory.entries += 1;
    directory.name_bytes += name.as_bytes().len() as u64;
    directory.subdirectories += u32::from(dentry.kind == FileKind::Directory);
    directory.next_cookie = directory.next_cookie.max(dentry.cookie.saturating_add(1));
}
