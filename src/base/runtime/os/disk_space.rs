//! Disk space as seen by an unprivileged user.

pub(crate) mod reserve;

use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::StatVfs;

/// Capacity and free space in bytes, counted as `df` does for `Use%`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// Used plus available space. Excludes the blocks reserved for root (statvfs(3):
    /// `f_bfree - f_bavail`), which an unprivileged process cannot use.
    pub capacity: u64,
    /// Space available to an unprivileged user.
    pub available: u64,
}

impl DiskSpace {
    /// Returns the space of the filesystem that contains `path`.
    ///
    /// # Errors
    /// Fails if statvfs(3) fails.
    pub fn at(path: &Path) -> rustix::io::Result<Self> {
        Ok(Self::from_statvfs(&rustix::fs::statvfs(path)?))
    }

    /// Returns the space of the filesystem that contains an open file or directory.
    ///
    /// # Errors
    /// Fails if fstatvfs(3) fails.
    pub fn under(file: impl AsFd) -> rustix::io::Result<Self> {
        Ok(Self::from_statvfs(&rustix::fs::fstatvfs(file)?))
    }

    fn from_statvfs(disk: &StatVfs) -> Self {
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        let used = disk.f_blocks.saturating_sub(disk.f_bfree);
        Self {
            capacity: bytes(used.saturating_add(disk.f_bavail)),
            available: bytes(disk.f_bavail),
        }
    }
}

/// Returns how many more files fit on the filesystem of `path`. `None` means that it has no such
/// limit, or cannot say.
pub fn free_inodes(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok()?;
    (disk.f_files > 0).then_some(disk.f_ffree)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(blocks: u64, free: u64, available: u64) -> StatVfs {
        StatVfs {
            f_blocks: blocks,
            f_bfree: free,
            f_bavail: available,
            f_frsize: 4096,
            ..rustix::fs::statvfs("/").unwrap()
        }
    }

    #[test]
    fn root_reserve_is_neither_free_nor_used() {
        let half_kept = DiskSpace::from_statvfs(&disk(100, 90, 40));
        assert_eq!(half_kept, DiskSpace { capacity: 50 * 4096, available: 40 * 4096 });
        let plain = DiskSpace::from_statvfs(&disk(100, 90, 90));
        assert_eq!(plain, DiskSpace { capacity: 100 * 4096, available: 90 * 4096 });
    }

    #[test]
    fn absurd_statvfs_values_do_not_panic() {
        let free_exceeds_total = DiskSpace::from_statvfs(&disk(10, 20, u64::MAX));
        assert_eq!(free_exceeds_total.capacity, u64::MAX);
    }
}
