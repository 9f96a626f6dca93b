//! Counts the lost or unreadable files of all restore points in one pass.
//!
//! The points share most of their rows, so this is much cheaper than walking the tree of each one.
//! A point sees either one version of a file's inode or the present row, so it is enough to visit
//! each of those once.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, FileKind, Ino};

use super::deltas::DeltaRows;
use super::records::{RestorePoint, VERSIONS, VersionKey, versioned_ino};
use super::sources::{Availability, Sources};
use super::sweep::Versions;
use crate::database::Database;
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{InodeRecord, decode};

/// Numbers of files, by the number of the point. A point without such files may be absent.
pub type FileCounts = BTreeMap<u64, u64>;

/// One version of a file, with the restore points that have it.
#[derive(Clone, Copy)]
pub struct FileVersion<'v> {
    pub inode: &'v InodeRecord,
    pub seen_by: &'v [&'v RestorePoint],
    /// Whether the present tree has this version.
    pub is_present: bool,
}

/// Returns whether an inode is a file that a restore point would show.
fn is_linked_file(inode: &InodeRecord) -> bool {
    inode.kind == FileKind::File && inode.nlink > 0 && !inode.is_ignored
}

/// Returns the number of the newest version of the row with the key `row`, or 0 if it has none.
fn last_version_number(reader: &dyn Reader, row: &[u8]) -> Result<u64> {
    let versions = reader.below(&[VERSIONS, row, &[0]].concat())?;
    let Some((key, _)) = versions.last() else { return Ok(0) };
    Ok(VersionKey::decode(key)?.number)
}

fn count_file(counts: &mut FileCounts, point: &RestorePoint) {
    *counts.entry(point.number).or_default() += 1;
}

component! {
    /// Counts the files of each restore point that are lost or unreadable.
    pub struct PointCensus(
        db: &Arc<Database>,
        versions: &Arc<Versions>,
        deltas: &Arc<DeltaRows>,
    ) {
        db: Arc<Database> = Arc::clone(db),
        versions: Arc<Versions> = Arc::clone(versions),
        deltas: Arc<DeltaRows> = Arc::clone(deltas),
    }
}

impl PointCensus {
    /// Returns whether `old` is a version of the file `ino` that has been overwritten or deleted, or
    /// is ignored by now.
    fn is_lost(&self, ino: Ino, old: &InodeRecord) -> Result<bool> {
        if !is_linked_file(old) {
            return Ok(false);
        }
        let current = self.db.row::<InodeRecord>(&keys::inode(ino))?;
        Ok(!current.is_some_and(|inode| is_linked_file(&inode) && inode.content == old.content))
    }

    /// Returns the directories in which the point `number` has files that are lost by now.
    pub fn directories_with_losses(&self, number: u64) -> Result<BTreeSet<Ino>> {
        let mut directories = BTreeSet::new();
        self.versions.each_seen_version::<MetadataError>(&mut |version| {
            if version.seen_by.iter().any(|point| point.number == number)
                && self.is_lost(version.ino, &version.inode)?
            {
                directories.insert(version.inode.parent);
            }
            Ok(())
        })?;
        Ok(directories)
    }

    /// Counts the files of each point that have since been overwritten or deleted, and for which
    /// `is_counted` is true. A point sees one version of a file, so none is counted twice. It
    /// reads the versions, and not the tree.
    pub fn lost_files(
        &self,
        is_counted: &dyn Fn(&InodeRecord, &RestorePoint) -> bool,
    ) -> Result<FileCounts> {
        let mut counts = FileCounts::new();
        self.versions.each_seen_version::<MetadataError>(&mut |version| {
            if !self.is_lost(version.ino, &version.inode)? {
                return Ok(());
            }

            for point in version.seen_by {
                if is_counted(&version.inode, point) {
                    count_file(&mut counts, point);
                }
            }
            Ok(())
        })?;
        Ok(counts)
    }

    /// Visits each version of a file that `sources` cannot supply. This reads every inode.
    pub fn each_unreadable_file(
        &self,
        sources: &dyn Sources,
        visit: &mut dyn FnMut(FileVersion<'_>) -> Result<()>,
    ) -> Result<()> {
        let is_unreadable = |root: &Cid| -> Result<bool> {
            let availability = self.deltas.availability(root, sources)?;
            Ok(availability != Availability::Readable)
        };

        self.versions.each_seen_version::<MetadataError>(&mut |version| {
            if is_linked_file(&version.inode) && is_unreadable(&version.root)? {
                visit(FileVersion {
                    inode: &version.inode,
                    seen_by: version.seen_by,
                    is_present: false,
                })?;
            }
            Ok(())
        })?;

        let rows = self.db.snapshot()?;
        let points = self.db.restore_points();
        rows.try_scan::<MetadataError>(&[keys::INODE], &[keys::INODE + 1], |row, value| {
            let inode: InodeRecord = decode(row, value)?;
            let is_in_tree = is_linked_file(&inode) && versioned_ino(row).is_some();
            if is_in_tree
                && let Some(root) = &inode.content
                && is_unreadable(root)?
            {
                // The points after the file's last version see its present row, which therefore
                // acts like a version with the highest number.
                let present_key = VersionKey { row, number: u64::MAX };
                let last_version = last_version_number(rows.as_ref(), row)?;
                let seen_by: Vec<_> = points.that_see(present_key, last_version).collect();
                visit(FileVersion { inode: &inode, seen_by: &seen_by, is_present: true })?;
            }

            Ok(ControlFlow::Continue(()))
        })?;

        Ok(())
    }

    /// Visits the inodes that have a name and one of these contents, in the present tree and in
    /// snapshots. This reads every inode, unless `roots` is empty.
    pub fn each_inode_with(
        &self,
        roots: &HashSet<Cid>,
        visit: &mut dyn FnMut(Ino, &Cid) -> Result<()>,
    ) -> Result<()> {
        if roots.is_empty() {
            return Ok(());
        }

        let rows = self.db.snapshot()?;
        rows.try_scan::<MetadataError>(&[keys::INODE], &[keys::INODE + 1], |row, value| {
            let inode: InodeRecord = decode(row, value)?;
            if let Some(root) =
                inode.protected_content().filter(|root| inode.nlink > 0 && roots.contains(root))
            {
                visit(Ino(keys::number_in(row).unwrap_or_default()), &root)?;
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Returns the numbers of the points that have the file `ino` as it is now.
    pub fn points_with_present_file(&self, ino: Ino) -> Result<Vec<u64>> {
        let row = keys::inode(ino);
        let last_version = last_version_number(self.db.snapshot()?.as_ref(), &row)?;
        let points = self.db.restore_points();
        let seen_by = points.that_see(VersionKey { row: &row, number: u64::MAX }, last_version);
        Ok(seen_by.map(|point| point.number).collect())
    }

    /// Returns the numbers of the points that have an earlier version of a file for whose content
    /// `is_missing` holds. Only the versions in pinned points are examined.
    pub fn points_with_missing_version(
        &self,
        is_missing: &dyn Fn(&Cid) -> Result<bool>,
    ) -> Result<BTreeSet<u64>> {
        let mut numbers = BTreeSet::new();
        self.versions.each_seen_version::<MetadataError>(&mut |version| {
            if is_linked_file(&version.inode)
                && version.seen_by.iter().any(|point| point.is_pinned())
                && is_missing(&version.root)?
            {
                numbers.extend(version.seen_by.iter().map(|point| point.number));
            }
            Ok(())
        })?;
        Ok(numbers)
    }
}
