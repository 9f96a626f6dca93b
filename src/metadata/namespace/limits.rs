//! Limits and reserved values of the POSIX tree.

/// Links to one inode (as ext4).
pub(super) const MAX_LINKS: u32 = 65_000;

/// Cookies below this are the caller's, for `.` and `..`.
pub(super) const FIRST_COOKIE: u64 = 16;

/// Directories above a directory at most: a path of 4096 bytes has fewer, moves
/// can make more; beyond this the parents run in a circle.
pub(super) const MAX_DEPTH: usize = 1 << 20;

/// By which the directory of snapshots is found in the root, unlisted.
pub const SNAPSHOTS_FOLDER: &[u8] = b".snapshots";
