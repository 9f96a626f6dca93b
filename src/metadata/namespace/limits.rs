//! Limits and reserved values of the POSIX tree.

/// Maximum number of hard links to one inode, as in ext4.
pub(super) const MAX_LINKS: u32 = 65_000;

/// Lower cookies are reserved for the caller's `.` and `..`.
pub(crate) const FIRST_COOKIE: u64 = 16;

/// Maximum directory depth, beyond which the parents are assumed to form a cycle. A 4096-byte path
/// is much shallower, but renames can build deeper trees.
pub(crate) const MAX_DEPTH: usize = 1 << 20;

/// Name of the unlisted snapshots directory in the root.
pub const SNAPSHOTS_FOLDER: &[u8] = b".snapshots";
