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
const SYNCFS_MIN_FILES: usize = 32;
/// The estimates before anything is measured.
const INITIAL_COSTS: Costs =
    Costs { fsync: Duration::from_micros(200), syncfs: Duration::from_millis(10) };

/// Moving averages of the time that each method takes.
#[derive(Clone, Copy)]
struct Costs {
    /// Per file of a batch.
    fsync: Duration,
    /// Per call.
    syncfs: Duration,
}

/// Syncs the files and directories of one backend.
pub(super) struct Syncer {
    /// Whether `syncfs` on this filesystem writes file data and reports write-back errors.
    can_use_syncfs: bool,
    costs: Mutex<Costs>,
    has_warned_of_fallback: AtomicBool,
}

impl Syncer {
    pub fn new(fd: impl AsFd) -> Self {
        let can_use_syncfs = supports_syncfs(fd) && kernel_reports_syncfs_errors();
        Self {
            can_use_syncfs,
            costs: Mutex::new(INITIAL_COSTS),
            has_warned_of_fallback: AtomicBool::new(false),
        }
    }

    /// Syncs `files`. The descriptors must have been opened before the writes, so that they receive
    /// any write-back error.
    pub fn files(&self, files: &[BorrowedFd<'_>]) -> Result<(), Errno> {
        self.sync_batch(files, &|file| rustix::fs::fsync(file))
    }

    /// Syncs the entries of each directory in `dirs`.
    pub fn dirs(&self, dirs: &[BorrowedFd<'_>]) -> Result<(), Errno> {
        self.sync_batch(dirs, &|dir| self.dir(dir))
    }

    /// Syncs the entries of a directory. Falls back to `syncfs` on filesystems that cannot sync a
    /// directory (FUSE, CIFS, 9p).
    pub fn dir(&self, dir: impl AsFd) -> Result<(), Errno> {
        match rustix::fs::fsync(&dir) {
            Err(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS) => {
                if !self.has_warned_of_fallback.swap(true, Ordering::Relaxed) {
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

    /// Syncs `files` by the method that is expected to be cheaper, and records the time it took.
    fn sync_batch(
        &self,
        files: &[BorrowedFd<'_>],
        sync_one: &(dyn Fn(BorrowedFd<'_>) -> Result<(), Errno> + Sync),
    ) -> Result<(), Errno> {
        let Some(first) = files.first() else { return Ok(()) };
        let count = u32::try_from(files.len()).unwrap_or(u32::MAX);
        let start = Instant::now();
        if self.is_syncfs_cheaper(count) {
            // A `syncfs` error may belong to an unrelated file, so fall back to syncing each file.
            if rustix::fs::syncfs(first).is_ok() {
                let costs = &mut *self.costs.lock();
                costs.syncfs = moving_average(costs.syncfs, start.elapsed());
                return Ok(());
            }
        }

        let result = sync_in_parallel(files, sync_one);
        if files.len() >= SYNCFS_MIN_FILES {
            let costs = &mut *self.costs.lock();
            costs.fsync = moving_average(costs.fsync, start.elapsed() / count);
            // Decay the `syncfs` estimate so that it is eventually retried.
            costs.syncfs = costs.syncfs * 15 / 16;
        }
        result
    }

    fn is_syncfs_cheaper(&self, count: u32) -> bool {
        let costs = *self.costs.lock();
        self.can_use_syncfs
            && count as usize >= SYNCFS_MIN_FILES
            && costs.syncfs < costs.fsync * count
    }
}

/// Updates an exponential moving average, in which the new sample has a weight of one quarter.
fn moving_average(average: Duration, sample: Duration) -> Duration {
    (average * 3 + sample) / 4
}

/// Syncs every file on up to [`THREADS`] threads, even after a failure. Returns the last error.
fn sync_in_parallel(
    files: &[BorrowedFd<'_>],
    sync_one: &(dyn Fn(BorrowedFd<'_>) -> Result<(), Errno> + Sync),
) -> Result<(), Errno> {
    let next_index = AtomicUsize::new(0);
    let outcome = Mutex::new(Ok(()));
    let work = || {
        while let Some(file) = files.get(next_index.fetch_add(1, Ordering::Relaxed)) {
            if let Err(errno) = sync_one(*file) {
                *outcome.lock() = Err(errno);
            }
        }
    };
    cairnfs_base::runtime::on_threads(files.len().min(THREADS), work);
    outcome.into_inner()
}

/// Returns whether the filesystem is known to write all data on `syncfs`. FUSE does not.
fn supports_syncfs(fd: impl AsFd) -> bool {
    const EXT: u32 = 0xef53;
    const XFS: u32 = 0x5846_5342;
    const BTRFS: u32 = 0x9123_683e;
    const F2FS: u32 = 0xf2f5_2010;
    has_type(fd, &[EXT, XFS, BTRFS, F2FS])
}

/// Returns whether the `statfs` magic number of the filesystem is one of `types`.
pub(super) fn has_type(fd: impl AsFd, types: &[u32]) -> bool {
    // The magic numbers are 32 bits wide, regardless of the width of `f_type`.
    rustix::fs::fstatfs(fd).is_ok_and(|stat| types.contains(&(stat.f_type.cast_unsigned() as u32)))
}

/// Returns whether the filesystem is known to be local. An unknown type may be a network mount.
pub(super) fn is_local(fd: impl AsFd) -> bool {
    const TMPFS: u32 = 0x0102_1994;
    const ZFS: u32 = 0x2fc1_2fc1;
    const OVERLAY: u32 = 0x794c_7630;
    supports_syncfs(&fd) || has_type(&fd, &[TMPFS, ZFS, OVERLAY])
}

/// Returns whether the kernel is Linux 5.8 or later, where `syncfs` reports write-back errors.
fn kernel_reports_syncfs_errors() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split(['.', '-']).map(|part| part.trim().parse::<u32>().unwrap_or(0));
    let major = numbers.next().unwrap_or(0);
    let minor = numbers.next().unwrap_or(0);
    (major, minor) >= (5, 8)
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
        assert!(syncer.has_warned_of_fallback.load(Ordering::Relaxed));
        assert_eq!(syncer.files(&[reader.as_fd()]), Err(Errno::INVAL));
    }

    #[test]
    fn sync_picks_the_cheaper_method() {
        let files: Vec<_> = (0..100).map(|_| tempfile::tempfile().unwrap()).collect();
        for mut file in &files {
            file.write_all(b"bytes").unwrap();
        }

        let fds: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        for count in [0, 1, 2, 31, 32, 100] {
            Syncer::new(&files[0]).files(&fds[..count]).unwrap();
        }

        let syncer = Syncer { can_use_syncfs: true, ..Syncer::new(&files[0]) };
        assert!(!syncer.is_syncfs_cheaper(16));
        assert!(syncer.is_syncfs_cheaper(512));
        syncer.costs.lock().syncfs = Duration::from_secs(1);
        assert!(!syncer.is_syncfs_cheaper(512));

        // The estimate decays, so `syncfs` is not ruled out permanently.
        for _ in 0..200 {
            syncer.files(&fds).unwrap();
        }
        assert!(syncer.costs.lock().syncfs < Duration::from_millis(500));
    }
}
