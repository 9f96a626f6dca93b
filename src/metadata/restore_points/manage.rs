//! Creates, holds and removes restore points.
//!
//! A restore point is not a copy: when a row changes after a point, its earlier value is stored as
//! a version. Users see the *listed* points. An *unlisted* one exists only to record how far a
//! backend has caught up.
//!
//! A point is created in two steps. The first fixes its moment in constant time: changes store
//! versions from then on. The second adds the files that had uncommitted data at that moment, and
//! makes the point visible. A crash in between leaves only versions that no point needs.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, Timestamp};

use super::capture::replace_version;
use super::records::{LAST_NUMBER, PointKind, Points, RestorePoint, point_key};
use super::sequence::next_sequence;
use super::sweep::Versions;
use crate::catalog::references::ContentCommit;
use crate::database::{Database, Tx};
use crate::engine::traits::transact;
use crate::error::{MetadataError, Result};
use crate::format::{FORMAT_WITH_RESTORE_POINTS, raise_format};
use crate::keys;
use crate::records::encode;

/// Maximum number of points, all of which are held in memory.
const MAX_POINTS: usize = 20_000;
/// Files per transaction.
const PAGE: usize = 256;

/// Writes a point's row, and marks it for the next checkpoint.
pub(super) fn put_point(tx: &mut Tx<'_>, point: &RestorePoint) -> Result<()> {
    let json = serde_json::to_vec(point).map_err(|e| MetadataError::Storage(e.to_string()))?;
    let key = point_key(point.number);
    tx.inner.put(&key, &json);
    tx.marked.push(key);
    Ok(())
}

/// Deletes the unlisted points that no backend needs. The newest point stays, since it may be about
/// to be assigned to a backend.
pub(super) fn remove_unused(tx: &mut Tx<'_>, points: &mut Points) {
    let newest = points.newest_finished().map(|point| point.number);
    let is_unused =
        |point: &mut RestorePoint| !point.serves_backend() && Some(point.number) != newest;
    for point in points.unlisted.extract_if(.., is_unused) {
        tx.remove(point_key(point.number));
    }
}

/// Disposes of a point that was taken out of the listed ones. It becomes unlisted if a backend
/// still needs it.
fn unlist_or_delete(tx: &mut Tx<'_>, points: &mut Points, point: RestorePoint) -> Result<()> {
    if !point.serves_backend() {
        tx.remove(point_key(point.number));
        return Ok(());
    }

    let unlisted = RestorePoint { is_unlisted: true, schedule: None, kept_until_s: 0, ..point };
    put_point(tx, &unlisted)?;
    points.insert(unlisted);
    Ok(())
}

/// Returns the listed point with this number, or fails with `NotFound`.
fn listed_point(points: &mut Points, number: u64) -> Result<&mut RestorePoint> {
    points.all.iter_mut().find(|point| point.number == number).ok_or(MetadataError::NotFound)
}

component! {
    /// Changes the set of restore points and their flags.
    pub struct RestorePoints(db: &Arc<Database>, versions: &Arc<Versions>) {
        db: Arc<Database> = Arc::clone(db),
        versions: Arc<Versions> = Arc::clone(versions),
    }
}

impl RestorePoints {
    /// Returns all restore points as of the latest commit.
    pub fn list(&self) -> Arc<Points> {
        self.db.restore_points()
    }

    /// Reads the points from rows that were just opened or loaded.
    pub fn load(&self) -> Result<()> {
        self.db.load_points()?;
        if self.list().last_number > 0 {
            self.versions.request_sweep();
        }
        Ok(())
    }

    /// Returns the [`RestorePoint::state`] of the newest point, if the tree has not changed since.
    pub fn unchanged_state(&self) -> Result<Option<u64>> {
        let points = self.db.restore_points();
        let unchanged_since = self.db.row::<u64>(keys::UNCHANGED_SINCE)?;
        match points.all.last() {
            Some(newest) if unchanged_since == Some(newest.number) => Ok(Some(newest.state)),
            _ => Ok(None),
        }
    }

    /// Returns whether the committed tree has not changed since the point with this number.
    pub fn is_current(&self, number: u64) -> Result<bool> {
        Ok(self.db.row::<u64>(keys::UNCHANGED_SINCE)? == Some(number))
    }

    /// Removes the given points, except those that are held, and returns the number removed. Their
    /// versions stay until [`Versions::sweep_versions`]. A point that a backend still needs becomes
    /// unlisted instead of being deleted.
    pub fn remove(&self, numbers: &[u64]) -> Result<u64> {
        if numbers.is_empty() {
            return Ok(0);
        }

        let removed_count = self.db.edit_points(|tx, points, _| {
            let is_removed =
                |point: &mut RestorePoint| !point.held && numbers.contains(&point.number);
            let removed: Vec<RestorePoint> = points.all.extract_if(.., is_removed).collect();
            let count = removed.len() as u64;

            for point in removed {
                unlist_or_delete(tx, points, point)?;
            }

            Ok(count)
        })?;
        self.versions.request_sweep();
        Ok(removed_count)
    }

    /// Keeps a point from expiring for `seconds` of mounted time, and returns it. `lost_files` is
    /// present if the reason is a mass change, and is the number of files that it overwrote or
    /// deleted. Mounted time passes only while the volume is open.
    pub fn keep(&self, number: u64, seconds: u64, lost_files: Option<u64>) -> Result<RestorePoint> {
        self.db.edit_points(|tx, points, _| {
            let until_s = points.clock.seconds().saturating_add(seconds);
            let point = listed_point(points, number)?;
            point.kept_until_s = until_s;
            point.lost_files = lost_files;
            put_point(tx, point)?;
            Ok(point.clone())
        })
    }

    /// Sets [`RestorePoint::is_judged`] on the points up to and including `last`.
    pub fn mark_judged(&self, last: u64) -> Result<()> {
        self.db.edit_points(|tx, points, _| {
            for point in &mut points.all {
                if point.number <= last && !point.is_judged {
                    point.is_judged = true;
                    put_point(tx, point)?;
                }
            }
            Ok(())
        })
    }

    /// Sets [`RestorePoint::is_incomplete`] on the listed points that have any of these contents.
    /// Returns the names of those that were complete until now.
    pub fn mark_incomplete(&self, lost_roots: &HashSet<Cid>) -> Result<Vec<String>> {
        let mut numbers = BTreeSet::new();
        self.versions.each_seen_version::<MetadataError>(&mut |version| {
            if lost_roots.contains(&version.root) {
                let listed = version.seen_by.iter().filter(|point| !point.is_unlisted);
                numbers.extend(listed.map(|point| point.number));
            }
            Ok(())
        })?;

        self.db.edit_points(|tx, points, _| {
            if let Some(unfinished) = &mut points.unfinished {
                unfinished.is_incomplete |= numbers.contains(&unfinished.number);
            }

            let mut names = Vec::new();
            for point in &mut points.all {
                if numbers.contains(&point.number) && !point.is_incomplete {
                    point.is_incomplete = true;
                    put_point(tx, point)?;
                    names.push(point.name());
                }
            }
            Ok(names)
        })
    }

    /// Stores the clock by which points age, if any point can expire. After a crash the clock
    /// resumes from the last stored value, so points are kept longer and never shorter.
    pub fn save_mounted_time(&self) -> Result<()> {
        let points = self.db.restore_points();
        let needs_clock =
            points.all.iter().any(|point| !point.is_pinned() || point.kept_until_s > 0);
        if !needs_clock {
            return Ok(());
        }

        // This bypasses `Database::run`, whose commits count as activity.
        transact(self.db.engine().as_ref(), |tx| {
            tx.put(keys::MOUNTED_SECONDS, &encode(&points.clock.seconds()));
            Ok(())
        })
    }

    /// Protects a point from expiry and removal, or ends that. An unlisted point becomes listed.
    /// The next sweep makes the point's versions take or release references to their contents.
    pub fn hold(&self, number: u64, held: bool) -> Result<()> {
        self.db.edit_points(|tx, points, _| {
            if let Some(position) = points.unlisted.iter().position(|point| point.number == number)
            {
                let unlisted = points.unlisted.remove(position);
                points.insert(RestorePoint { is_unlisted: false, ..unlisted });
            }

            let point = listed_point(points, number)?;
            point.held = held;
            put_point(tx, point)
        })?;
        self.versions.request_sweep();
        Ok(())
    }

    /// Fixes the moment of a new point, and calls `capture` at that moment, while no transaction
    /// commits. The point replaces any other unfinished one.
    pub fn begin(
        &self,
        kind: PointKind<'_>,
        now: Timestamp,
        mut capture: impl FnMut(),
    ) -> Result<RestorePoint> {
        self.db.edit_points(|tx, points, stats| {
            if points.all.len() >= MAX_POINTS {
                return Err(MetadataError::Invalid(
                    "the volume has 20,000 restore points and scheduled snapshots; keep fewer",
                ));
            }

            capture();
            let number = points.last_number + 1;
            let sequence = next_sequence(tx.inner.get(keys::SEQUENCE)?, points, now)?;
            let point = RestorePoint {
                number,
                created: now,
                sequence: Some(sequence),
                first_new_ino: self.db.numbers_from().0,
                state: self.unchanged_state()?.unwrap_or(number),
                schedule: kind.schedule().map(str::to_owned),
                files: stats.files,
                directories: stats.directories,
                bytes: stats.bytes,
                is_before_burst: matches!(kind, PointKind::BeforeBurst),
                mounted_s: points.clock.seconds(),
                is_unlisted: matches!(kind, PointKind::Unlisted),
                ..RestorePoint::default()
            };

            tx.put(LAST_NUMBER.to_vec(), &number);
            tx.inner.put(keys::SEQUENCE, &encode(&sequence.cast_unsigned()));
            tx.inner.put(keys::UNCHANGED_SINCE, &encode(&number));
            raise_format(tx, FORMAT_WITH_RESTORE_POINTS)?;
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
                page.iter().map(|commit| replace_version(tx, &points, &point, commit)).sum()
            })?;
            let new_bytes: u64 = page.iter().map(|commit| commit.size).sum();
            point.bytes = point.bytes.saturating_add(new_bytes).saturating_sub(old_bytes);
            point.state = point.number;
            self.versions.request_sweep();
        }

        self.db.edit_points(|tx, points, _| {
            // The point may have been abandoned, replaced or marked incomplete since it began.
            let unfinished = points
                .unfinished
                .take_if(|unfinished| unfinished.number == point.number)
                .ok_or(MetadataError::NotFound)?;
            point.is_incomplete = unfinished.is_incomplete;

            if let Some(previous) = points.all.last_mut()
                && previous.end.is_none()
                && !point.is_unlisted
            {
                previous.end_at(&point);
                put_point(tx, previous)?;
            }

            points.insert(point.clone());
            remove_unused(tx, points);
            put_point(tx, &point)
        })?;
        Ok(point)
    }

    /// Discards the unfinished point.
    pub fn abandon(&self) -> Result<()> {
        self.versions.request_sweep();
        self.db.edit_points(|_, points, _| {
            points.unfinished = None;
            Ok(())
        })
    }
}
