//! The cache of inode records that are not open.
//!
//! A record is loaded from the metadata engine without a lock, so it can be stale by the time it is
//! cached. Each change therefore raises a version, which a group of inodes shares. A loader reads
//! the version first, and its record is cached only if the version is still the same.

use cairnfs_base::types::Ino;
use cairnfs_metadata::InodeRecord;
use parking_lot::{Mutex, MutexGuard};
use quick_cache::sync::Cache;

/// Number of version counters that the inodes share.
const STRIPES: usize = 256;
const MIN_CAPACITY: usize = 16;

/// A bounded cache of inode records, with the versions that keep stale records out of it.
pub struct InodeCache {
    records: Cache<Ino, InodeRecord>,
    versions: Vec<Mutex<u64>>,
}

/// Holds an inode's version constant: no record of its group is cached or invalidated meanwhile.
pub struct VersionGuard<'c> {
    records: &'c Cache<Ino, InodeRecord>,
    version: MutexGuard<'c, u64>,
}

impl InodeCache {
    pub fn new(capacity: usize) -> Self {
        Self {
            records: Cache::new(capacity.max(MIN_CAPACITY)),
            versions: (0..STRIPES).map(|_| Mutex::new(0)).collect(),
        }
    }

    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn get(&self, ino: Ino) -> Option<InodeRecord> {
        self.records.get(&ino)
    }

    /// Returns the version that a caller must read before it loads or changes a record.
    pub fn version(&self, ino: Ino) -> u64 {
        self.lock(ino).version()
    }

    /// Locks the version that the inode shares with its group.
    pub fn lock(&self, Ino(number): Ino) -> VersionGuard<'_> {
        let version = self.versions[number as usize % STRIPES].lock();
        VersionGuard { records: &self.records, version }
    }

    /// Caches a record that was loaded at version `read_version`, unless it may have changed since.
    pub fn insert(&self, ino: Ino, record: InodeRecord, read_version: u64) {
        let guard = self.lock(ino);
        if guard.version() == read_version {
            self.records.insert(ino, record);
        }
    }

    /// Caches a record that the caller stored at version `read_version`. If another change may have
    /// overtaken it, the entry is dropped instead.
    pub fn replace(&self, ino: Ino, record: InodeRecord, read_version: u64) {
        let mut guard = self.lock(ino);
        if guard.version() == read_version {
            self.records.insert(ino, record);
        } else {
            self.records.remove(&ino);
        }
        *guard.version += 1;
    }

    /// Drops a record and raises its version. It must be called after each change of the stored
    /// record.
    pub(crate) fn invalidate(&self, ino: Ino) {
        self.lock(ino).invalidate(ino);
    }

    /// Invalidates every record, including those that are being loaded.
    pub(crate) fn invalidate_all(&self) {
        for version in &self.versions {
            *version.lock() += 1;
        }
        self.records.clear();
    }

    /// Drops the matching entries without raising their versions.
    pub(crate) fn remove_matching(&self, matches: impl Fn(&Ino) -> bool) {
        self.records.retain(|ino, _| !matches(ino));
    }
}

impl VersionGuard<'_> {
    pub fn version(&self) -> u64 {
        *self.version
    }

    /// [`InodeCache::invalidate`] for the inode that this guard was taken for.
    pub(crate) fn invalidate(&mut self, ino: Ino) {
        *self.version += 1;
        self.records.remove(&ino);
    }
}
