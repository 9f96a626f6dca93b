//! Syncs batches of files and directories, using either parallel `fsync` calls or one `syncfs`.
//!
//! Measured on ext4 with 20 KB files on one disk, 512 files take 421 ms sequentially, 80 ms on
//! eight threads and 19 ms with one `syncfs`; 16 files take 16 ms with each method. `syncfs` also
//! flushes unrelated dirty data on the filesystem, so the cost of both methods is tracked and the
//! cheaper one is used.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::io::Errno;

/// Maximum concurrent syncs. More threads do not make the journal commit larger groups.
const THREADS: usize = 8;
/// Minimum batch size for which `syncfs` is considered.
const SYNCFS_MIN: usize = 32;
/// Initial cost estimates for one `fsync` and one `syncfs`.
const INITIAL_COSTS: (Duration, Duration) = (Duration::from_micros(200), Duration::from_millis(10));

/// Syncs the files and directories of one backend.
pub(super) struct Syncer {
    /// Whether `syncfs` on this filesystem writes file data and reports write-back errors.
    whole: bool,
    /// Moving averages of the per-file `fsync` time in a batch, and of the time of one `syncfs`.
    costs: Mutex<(Duration, Duration)>,
    warned: AtomicBool,
}

impl Syncer {
    pub fn new(at: impl AsFd) -> Self {
        let whole = supports_syncfs(at) && kernel_is_new();
        Self { whole, costs: Mutex::new(INITIAL_COSTS), warned: AtomicBool::new(false) }
    }

    /// Syncs `files`. The descriptors must have been opened before the writes, so that they receive
    /// any write-back error.
    pub fn files(&self, files: &[BorrowedFd<'_>]) -> Result<(), Errno> {
        self.all(files, &|file| rustix::fs::fsync(file))
    }

    /// Syncs the entries of each directory in `dirs`.
    pub fn dirs(&self, dirs: &[BorrowedFd<'_>]) -> Result<(), Errno> {
        self.all(dirs, &|dir| self.dir(dir))
    }

    /// Syncs the entries of a directory. Falls back to `syncfs` on filesystems that cannot sync a
    /// directory (FUSE, CIFS, 9p).
    pub fn dir(&self, dir: impl AsFd) -> Result<(), Errno> {
        match rustix::fs::fsync(&dir) {
            Err(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS) => {
                if !self.warned.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        "cannot sync a directory on this filesystem; using syncfs instead, so the durability of renames depends on the filesystem"
                    );
                }
                match rustix::fs::syncfs(&dir) {
                    Err(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
                    other => other,
                }
            }
            other => other,
        }
    }

    fn all(
        &self,
        files: &[BorrowedFd<'_>],
        one: &(dyn Fn(BorrowedFd<'_>) -> Result<(), Errno> + Sync),
    ) -> Result<(), Errno> {
        let Some(first) = files.first() else { return Ok(()) };
        let count = u32::try_from(files.len()).unwrap_or(u32::MAX);
        let start = Instant::now();
        if self.is_syncfs_cheaper(count) {
            // A `syncfs` error may belong to an unrelated file, so fall back to syncing each file.
            if rustix::fs::syncfs(first).is_ok() {
                let costs = &mut *self.costs.lock();
                costs.1 = (costs.1 * 3 + start.elapsed()) / 4;
                return Ok(());
            }
        }

        let result = in_parallel(files, one);
        if files.len() >= SYNCFS_MIN {
            let costs = &mut *self.costs.lock();
            costs.0 = (costs.0 * 3 + start.elapsed() / count) / 4;
            // Decay the `syncfs` estimate so that it is eventually retried.
            costs.1 = costs.1 * 15 / 16;
        }
        result
    }

    fn is_syncfs_cheaper(&self, count: u32) -> bool {
        let (one, whole) = *self.costs.lock();
        self.whole && count as usize >= SYNCFS_MIN && whole < one * count
    }
}

fn in_parallel(
    files: &[BorrowedFd<'_>],
    one: &(dyn Fn(BorrowedFd<'_>) -> Result<(), Errno> + Sync),
) -> Result<(), Errno> {
    let next = AtomicUsize::new(0);
    let failed = Mutex::new(Ok(()));
    let work = || {
        while let Some(file) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
            if let Err(errno) = one(*file) {
                *failed.lock() = Err(errno);
            }
        }
    };
    crate::runtime::on_threads(files.len().min(THREADS), work);
    failed.into_inner()
}

/// Returns whether the filesystem is known to write all data on `syncfs`. FUSE does not.
fn supports_syncfs(at: impl AsFd) -> bool {
    const EXT: u32 = 0xef53;
    const XFS: u32 = 0x5846_5342;
    const BTRFS: u32 = 0x9123_683e;
    const F2FS: u32 = 0xf2f5_2010;
    has_type(at, &[EXT, XFS, BTRFS, F2FS])
}

pub(super) fn has_type(at: impl AsFd, types: &[u32]) -> bool {
    // The magic numbers are 32 bits wide, regardless of the width of `f_type`.
    rustix::fs::fstatfs(at).is_ok_and(|stat| types.contains(&(stat.f_type.cast_unsigned() as u32)))
}

/// Returns whether the filesystem is known not to be a client of a remote one.
pub(super) fn is_local(at: impl AsFd) -> bool {
    const TMPFS: u32 = 0x0102_1994;
    const ZFS: u32 = 0x2fc1_2fc1;
    const OVERLAY: u32 = 0x794c_7630;
    supports_syncfs(&at) || has_type(&at, &[TMPFS, ZFS, OVERLAY])
}

/// Returns whether the kernel is Linux 5.8 or later, where `syncfs` reports write-back errors.
fn kernel_is_new() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split(['.', '-']).map(|part| part.trim().parse::<u32>().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= (5, 8)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn unsupported_directory_sync_is_tolerated() {
        let syncer = Syncer::new(tempfile::tempfile().unwrap());
        // `fsync` on a pipe returns EINVAL, as it does on directories of some filesystems.
        let (reader, _writer) = rustix::pipe::pipe().unwrap();
        assert_eq!(rustix::fs::fsync(&reader), Err(Errno::INVAL));
        assert_eq!(syncer.dir(&reader), Ok(()));
        assert!(syncer.warned.load(Ordering::Relaxed));
        assert_eq!(syncer.files(&[reader.as_fd()]), Err(Errno::INVAL));
    }

    #[test]
    fn sync_picks_the_cheaper_method() {
        let files: Vec<_> = (0..100).map(|_| tempfile::tempfile().unwrap()).collect();
        for mut file in &files {
            file.write_all(b"bytes").unwrap();
        }

        let all: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        for count in [0, 1, 2, 31, 32, 100] {
            Syncer::new(&files[0]).files(&all[..count]).unwrap();
        }

        let syncer = Syncer { whole: true, ..Syncer::new(&files[0]) };
        assert!(!syncer.is_syncfs_cheaper(16));
        assert!(syncer.is_syncfs_cheaper(512));
        syncer.costs.lock().1 = Duration::from_secs(1);
        assert!(!syncer.is_syncfs_cheaper(512));

        // The estimate decays, so `syncfs` is not ruled out permanently.
        for _ in 0..200 {
            syncer.files(&all).unwrap();
        }
        assert!(syncer.costs.lock().1 < Duration::from_millis(500));
    }
}
