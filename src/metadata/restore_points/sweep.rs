//! Deletes the versions that no restore point sees, and reports the content that versions keep.
//!
//! After a point has been removed or held, a *sweep* goes through all versions. It deletes the
//! unseen ones, and gives a reference to the content of exactly those that a pinned point sees.
//!
//! This module also finds the directory entries that were removed or replaced after a point. It
//! reads only their versions, so the cost follows the changes and not the size of the tree.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, Ino, Name, Timestamp};
use parking_lot::{Mutex, MutexGuard};

use super::records::{Points, RestorePoint, VERSIONS, Version, VersionKey, each_inode_version};
use crate::catalog::references::{release_content, retain_content};
use crate::database::{Database, Tx};
use crate::engine::scan::{Row, Scan};
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{InodeRecord, damaged};

/// Versions examined per transaction.
const PAGE: usize = 512;
/// Versions of directory entries that are held in memory at a time.
const FORMER_ENTRIES_PAGE: usize = 1024;

/// Remembers the last key of a scan of versions. The points that see a version depend on the number
/// of the row's previous version.
#[derive(Default)]
pub(super) struct Predecessor {
    row: Vec<u8>,
    number: u64,
}

impl Predecessor {
    /// Returns the number of the version before `key` of the same row, or 0.
    pub fn advance(&mut self, key: VersionKey<'_>) -> u64 {
        let previous = if self.row == key.row { self.number } else { 0 };
        key.row.clone_into(&mut self.row);
        self.number = key.number;
        previous
    }
}

/// The kind of restore point that sees a version. It decides whether the version is deleted, kept,
/// or kept with a reference to its content.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SeenBy {
    None,
    Unpinned,
    Pinned,
}

/// Returns the kind of point that sees the version `key`; a pinned point takes precedence.
/// `previous` is the number of the same row's previous version, or 0 if it has none.
pub(super) fn classify_version(points: &Points, key: VersionKey<'_>, previous: u64) -> SeenBy {
    let mut seen_by = SeenBy::None;
    for point in points.that_see(key, previous) {
        if point.is_pinned() {
            return SeenBy::Pinned;
        }
        seen_by = SeenBy::Unpinned;
    }
    seen_by
}

/// A version that must be deleted, or must take or release a reference.
struct OutdatedVersion<'k> {
    key: &'k [u8],
    seen_by: SeenBy,
}

/// Returns the versions in `page` that do not match the points that see them.
fn find_outdated<'k>(
    page: &'k [Row],
    points: &Points,
    predecessor: &mut Predecessor,
) -> Result<Vec<OutdatedVersion<'k>>> {
    let mut outdated = Vec::new();
    for (encoded, value) in page {
        let key = VersionKey::decode(encoded)?;
        let version = Version::decode(encoded, value)?;
        let seen_by = classify_version(points, key, predecessor.advance(key));
        let needs_reference = seen_by == SeenBy::Pinned && version.content(key.row).is_some();
        let is_outdated = seen_by == SeenBy::None || version.has_reference != needs_reference;
        // A higher number belongs to a point that was created during the sweep.
        if is_outdated && key.number <= points.last_number {
            outdated.push(OutdatedVersion { key: encoded, seen_by });
        }
    }
    Ok(outdated)
}

/// Deletes a version, or makes its reference match the points that see it.
fn reconcile_version(tx: &mut Tx<'_>, key: &[u8], seen_by: SeenBy, now: Timestamp) -> Result<()> {
    let Some(value) = tx.inner.get(key)? else { return Ok(()) };
    let mut version = Version::decode(key, &value)?;
    let row = VersionKey::decode(key)?.row;
    if let Some(root) = version.content(row) {
        let needs_reference = seen_by == SeenBy::Pinned;
        if needs_reference && !version.has_reference {
            version.has_reference = retain_content(tx, &root, Some(now))?;
        } else if !needs_reference && version.has_reference {
            release_content(tx, &root, now.seconds)?;
            version.has_reference = false;
        }
    }

    if seen_by == SeenBy::None {
        tx.remove(key.to_vec());
    } else if version.encode() != value {
        tx.inner.put(key, &version.encode());
        tx.marked.push(key.to_vec());
    }
    Ok(())
}

component! {
    /// Sweeps and visits the versions of rows.
    pub struct Versions(db: &Arc<Database>) {
        /// Held while versions or deltas are swept.
        sweeping: Mutex<()> = Mutex::default(),
        /// Whether the versions may no longer match the points.
        is_sweep_due: AtomicBool = AtomicBool::default(),
        db: Arc<Database> = Arc::clone(db),
    }
}

impl Versions {
    /// Makes the next [`Self::sweep_versions`] examine the versions.
    pub(super) fn request_sweep(&self) {
        self.is_sweep_due.store(true, Ordering::Release);
    }

    /// Returns a guard that keeps other sweeps of versions and deltas from running.
    pub(super) fn exclude_sweeps(&self) -> MutexGuard<'_, ()> {
        self.sweeping.lock()
    }

    /// Reconciles the versions with the points, if one was removed, held or released since the
    /// last sweep. It reads every version, and stops early once `is_cancelled`.
    pub fn sweep_versions(&self, now: Timestamp, is_cancelled: &dyn Fn() -> bool) -> Result<()> {
        let _sweeping = self.sweeping.lock();
        if !self.is_sweep_due.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        let reached_end = self.sweep_pages(now, is_cancelled);
        // A sweep that failed or was cancelled stays due.
        if !matches!(reached_end, Ok(true)) {
            self.is_sweep_due.store(true, Ordering::Release);
        }
        reached_end.map(drop)
    }

    /// Reconciles the versions, one page per transaction. Returns false if it was cancelled.
    fn sweep_pages(&self, now: Timestamp, is_cancelled: &dyn Fn() -> bool) -> Result<bool> {
        debug_assert!(self.sweeping.is_locked(), "sweeps are not serialized");
        let points = self.db.restore_points();
        let end = keys::end_of(VERSIONS);
        let mut start = VERSIONS.to_vec();
        let mut predecessor = Predecessor::default();
        while !is_cancelled() {
            let page = self.db.snapshot()?.page(&start, &end, PAGE)?;
            let outdated = find_outdated(&page, &points, &mut predecessor)?;
            if !outdated.is_empty() {
                self.db.run(|tx| {
                    for version in &outdated {
                        reconcile_version(tx, version.key, version.seen_by, now)?;
                    }
                    Ok(())
                })?;
            }

            let Some((last, _)) = page.last() else { return Ok(true) };
            start = keys::successor(last);
        }

        Ok(false)
    }

    /// Visits each earlier state of an inode that has content, with the points that see it, in the
    /// order of [`Points::that_see`].
    pub(crate) fn each_seen_version<E: From<MetadataError>>(
        &self,
        visit: &mut dyn FnMut(SeenVersion<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.db.restore_points().newest().is_none() {
            return Ok(());
        }
        // Commits are locked out, so that the points and the snapshot describe the same moment.
        let commit_lock = self.db.lock();
        let rows = self.db.snapshot()?;
        let points = self.db.restore_points();
        drop(commit_lock);

        let mut predecessor = Predecessor::default();
        let mut seen_by = Vec::new();
        each_inode_version(rows.as_ref(), &mut |key, version| {
            seen_by.clear();
            seen_by.extend(points.that_see(key, predecessor.advance(key)));
            let Ok(Some(inode)) = version.inode(key.row) else { return Ok(()) };
            let Some(root) = inode.protected_content() else { return Ok(()) };
            if seen_by.is_empty() {
                return Ok(());
            }

            let ino = Ino(keys::number_in(key.row).unwrap_or(0));
            let has_reference = version.has_reference;
            visit(SeenVersion { ino, root, inode, has_reference, seen_by: &seen_by })
        })
    }

    /// Visits each earlier state of a file that has content and that a listed point sees.
    pub fn each_file_version<E: From<MetadataError>>(
        &self,
        visit: &mut dyn FnMut(FileVersion<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.each_seen_version(&mut |SeenVersion { ino, root, inode, seen_by, .. }| {
            let listed = seen_by.iter().filter(|point| !point.is_unlisted);
            let Some((index, newest)) = listed.enumerate().last() else { return Ok(()) };
            visit(FileVersion { ino, root, inode, newest, points: index + 1 })
        })
    }

    /// Visits the former entries of one directory or of all, grouped by directory, each with the
    /// last point before its change. That point may be older than the entry.
    pub fn each_former_entry(
        &self,
        directory: Option<Ino>,
        visit: &mut dyn FnMut(&RestorePoint, Ino, Name) -> Result<()>,
    ) -> Result<()> {
        let rows = self.db.snapshot()?;
        let points = self.db.restore_points();
        let table = match directory {
            Some(ino) => keys::under(keys::DENTRY, ino, b""),
            None => vec![keys::DENTRY],
        };
        let mut start = [VERSIONS, table.as_slice()].concat();
        let end = keys::end_of(&start);
        loop {
            let page = rows.page(&start, &end, FORMER_ENTRIES_PAGE)?;
            for (key, value) in &page {
                let VersionKey { row, number } = VersionKey::decode(key)?;
                let earlier_count = points.all.partition_point(|point| point.number <= number);
                let Some(point) = points.all[..earlier_count].last() else { continue };
                if Version::decode(key, value)?.row.is_none() {
                    continue;
                }

                let no_entry = || damaged(key, "it names no entry");
                let parent = keys::number_in(row).ok_or_else(no_entry)?;
                let name = keys::rest_of(row).and_then(|name| Name::new(name).ok());
                visit(point, Ino(parent), name.ok_or_else(no_entry)?)?;
            }

            let Some((last, _)) = page.last() else { return Ok(()) };
            start = keys::successor(last);
        }
    }
}

/// An earlier state of an inode with content, and the points that see it.
pub(crate) struct SeenVersion<'p> {
    pub ino: Ino,
    pub root: Cid,
    pub inode: InodeRecord,
    /// Whether the version holds a reference to its content.
    pub has_reference: bool,
    pub seen_by: &'p [&'p RestorePoint],
}

/// An earlier state of a file with content.
pub struct FileVersion<'p> {
    pub ino: Ino,
    pub root: Cid,
    pub inode: InodeRecord,
    /// The newest point that sees it.
    pub newest: &'p RestorePoint,
    /// The number of points that see it.
    pub points: usize,
}
