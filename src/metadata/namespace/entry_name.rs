//! The place of a directory entry.

use cairnfs_base::types::{Ino, Name};

/// A name in a directory.
#[derive(Clone, Copy)]
pub struct EntryName<'n> {
    pub parent: Ino,
    pub name: &'n Name,
}
