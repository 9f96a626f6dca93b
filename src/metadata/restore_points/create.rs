//! Creates a restore point in two steps.
//!
//! The first fixes its moment in constant time: changes store versions from then on. The second adds
//! the files that had uncommitted data at that moment, and makes the point visible. A crash in
//! between leaves only versions that no point sees.

use std::sync::atomic::Ordering;

use super::manage::{RestorePoints, put_point};
use super::records::{LAST_NUMBER, PointKind, Points, RestorePoint, Version, VersionKey};
use crate::metadata::catalog::contents::ContentCommit;
use crate::metadata::database::Tx;
use crate::metadata::error::{MetadataError, Result};
use crate::metadata::keys;
use crate::metadata::open::FORMAT_WITH_RESTORE_POINTS;
use crate::metadata::records::{InodeRecord, damaged, decode, encode};
use crate::types::Timestamp;

/// Maximum number of points, all of which are held in memory.
const MAX_POINTS: usize = 20_000;
/// Files per transaction.
const PAGE: usize = 256;

impl Tx<'_> {
    fn put_version(&mut self, key: VersionKey<'_>, version: Version<'_>) {
        self.inner.put(&key.encode(), &version.encode());
        self.marked.push(key.encode());
    }

    /// Makes the unfinished `point` see a file with the content of `commit`, and leaves what the
    /// other points see as it is. Returns the file's committed size at that point.
    fn replace_version(
        &mut self,
        points: &Points,
        point: &RestorePoint,
        commit: &ContentCommit,
    ) -> Result<u64> {
        let row = &keys::inode(commit.ino);
        let key = VersionKey { row, number: point.number };
        let stored = self.inner.get(&key.encode())?;
        let current = self.inner.get(row)?;
        let mut old = match &stored {
            Some(value) => Version::decode(row, value)?,
            None => Version { row: current.as_deref(), has_reference: false },
        };
        let inode: InodeRecord =
            decode(row, old.row.ok_or_else(|| damaged(row, "the row is missing"))?)?;

        let earlier = VersionKey { row, number: point.number - 1 };
        let is_seen = points.seeing(earlier, 0).next().is_some();
        let is_kept = is_seen && self.inner.get(&earlier.encode())?.is_none();
        if let Some(root) = &inode.content {
            let needs_reference = is_kept && self.is_pinned(points, earlier)?;
            if needs_reference && !old.has_reference {
                old.has_reference = self.retain_content(root, Some(point.created))?;
            } else if old.has_reference && !needs_reference {
                self.release_content(root, point.created.seconds)?;
                old.has_reference = false;
            }
        }
        if is_kept {
            self.put_version(earlier, old);
        }

        // An unpinned point holds the reference only until the next sweep, so that content which
        // no file ever had is replicated.
        let has_reference = commit.root.is_some() && (point.is_pinned() || commit.enqueue);
        match &commit.root {
            Some(root) if has_reference => self.take_content(root, commit, true)?,
            _ => self.put_unreferenced(commit)?,
        }
        let new = encode(&commit.applied_to(&inode));
        self.put_version(key, Version { row: Some(&new), has_reference });
        Ok(inode.size)
    }
}

impl RestorePoints {
    /// Fixes the moment of a new point, and calls `at_cut` while no transaction commits. It replaces
    /// any other unfinished point.
    pub fn begin(
        &self,
        kind: PointKind<'_>,
        now: Timestamp,
        mut at_cut: impl FnMut(),
    ) -> Result<RestorePoint> {
        self.edit_points(|tx, points, stats| {
            if points.all.len() >= MAX_POINTS {
                return Err(MetadataError::Invalid(
                    "the volume has 20,000 restore points and scheduled snapshots; keep fewer",
                ));
            }
            at_cut();
            let number = points.last_number + 1;
            let point = RestorePoint {
                number,
                created: now,
                first_new_ino: self.db.numbers_from().0,
                state: self.unchanged_state()?.unwrap_or(number),
                schedule: kind.schedule().map(str::to_owned),
                files: stats.files,
                directories: stats.directories,
                bytes: stats.bytes,
                is_before_burst: matches!(kind, PointKind::BeforeBurst),
                mounted_s: points.clock.seconds(),
                ..RestorePoint::default()
            };
            tx.put(LAST_NUMBER.to_vec(), &number);
            tx.inner.put(keys::UNCHANGED_SINCE, &encode(&number));
            tx.inner.put(keys::FORMAT, &encode(&FORMAT_WITH_RESTORE_POINTS));
            points.last_number = number;
            points.unfinished = Some(point.clone());
            Ok(point)
        })
    }

    /// Completes a point. `commits` are the files that had uncommitted data at its moment; their
    /// blocks must be durable.
    pub fn finish(
        &self,
        mut point: RestorePoint,
        commits: &[ContentCommit],
    ) -> Result<RestorePoint> {
        for page in commits.chunks(PAGE) {
            let points = self.db.restore_points();
            let old_bytes: u64 = self.db.run(|tx| {
                // The point now differs from the committed tree.
                tx.inner.delete(keys::UNCHANGED_SINCE);
                page.iter().map(|commit| tx.replace_version(&points, &point, commit)).sum()
            })?;
            let new_bytes: u64 = page.iter().map(|commit| commit.size).sum();
            point.bytes = point.bytes.saturating_add(new_bytes).saturating_sub(old_bytes);
            point.state = point.number;
            self.has_unswept_versions.store(true, Ordering::Release);
        }
        self.edit_points(|tx, points, _| {
            points
                .unfinished
                .take_if(|one| one.number == point.number)
                .ok_or(MetadataError::NotFound)?;
            if let Some(previous) = points.all.last_mut().filter(|previous| previous.end.is_none())
            {
                previous.end_at(&point);
                put_point(tx, previous)?;
            }
            points.all.push(point.clone());
            put_point(tx, &point)
        })?;
        Ok(point)
    }

    /// Gives up the unfinished point.
    pub fn abandon(&self) -> Result<()> {
        self.has_unswept_versions.store(true, Ordering::Release);
        self.edit_points(|_, points, _| {
            points.unfinished = None;
            Ok(())
        })
    }
}
