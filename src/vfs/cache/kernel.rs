//! The interface through which the kernel's caches are invalidated.

use crate::types::Ino;

/// Tells the kernel what changed behind its back (imports).
///
/// Names get no word: it would wait for the directory's lock (`fuse_reverse_inval_entry`),
/// which a program holds that waits for us. New ones are made by
/// [`begin_making`](crate::vfs::Vfs::begin_making).
pub trait KernelCache: Send + Sync {
    /// Attributes changed, and no byte.
    fn invalidate_attributes(&self, ino: Ino);
    /// A directory has other names.
    fn invalidate_listing(&self, directory: Ino);
}
