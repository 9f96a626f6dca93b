//! The interface through which the kernel's caches are invalidated.

use crate::types::Ino;

/// Invalidates the kernel's caches after changes that bypass it, such as imports.
///
/// Directory entries are never invalidated: `fuse_reverse_inval_entry` waits for the directory's
/// lock, which may be held by a process that is waiting for this daemon. New names are created
/// through [`begin_making`](crate::vfs::Vfs::begin_making) instead.
pub trait KernelCache: Send + Sync {
    /// Invalidates the attributes of an inode whose data has not changed.
    fn invalidate_attributes(&self, ino: Ino);
    /// Invalidates the listing of a directory whose entries have changed.
    fn invalidate_listing(&self, directory: Ino);
}
