//! Stores the whole point and the goal of each backend.
//!
//! A backend receives metadata at once and data later, so the newest state on it may have gaps. A
//! backend's whole point is recorded as a [`WholeMark`] on that restore point.
//! `replication::history_data::whole` decides when the whole point and the goal change.

use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{BackendId, Cid, Timestamp};

use super::deltas::DeltaRows;
use super::manage::{put_point, remove_unused};
use super::records::{RestorePoint, WholeMark};
use super::sweep::Versions;
use crate::catalog::backends::trusted_since;
use crate::catalog::coverage::Holders;
use crate::database::Database;
use crate::engine::scan::{Scan, continue_if};
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{ContentRecord, damaged, decode};

component! {
    /// The whole points and the goals of the backends.
    pub struct WholeRows(
        db: &Arc<Database>,
        versions: &Arc<Versions>,
        deltas: &Arc<DeltaRows>,
    ) {
        db: Arc<Database> = Arc::clone(db),
        versions: Arc<Versions> = Arc::clone(versions),
        deltas: Arc<DeltaRows> = Arc::clone(deltas),
    }
}

impl WholeRows {
    /// Applies `change` to every point, in one transaction. Its second argument is the sequence of
    /// the newest checkpoint that was started. Unlisted points that no backend needs afterwards are
    /// deleted, except the newest. Fails with `NotFound` if `required_point` has been removed.
    fn edit(
        &self,
        required_point: Option<u64>,
        change: impl Fn(&mut RestorePoint, u64),
    ) -> Result<()> {
        self.db.edit_points(|tx, points, _| {
            if let Some(number) = required_point
                && !points.finished().any(|point| point.number == number)
            {
                return Err(MetadataError::NotFound);
            }

            let checkpoint = tx.get::<u64>(keys::CHECKPOINT)?.unwrap_or(0);
            for point in points.unlisted.iter_mut().chain(&mut points.all) {
                let marks_before = point.whole_on.clone();
                let goals_before = point.goal_of.clone();
                change(point, checkpoint);
                if point.whole_on != marks_before || point.goal_of != goals_before {
                    put_point(tx, point)?;
                }
            }

            remove_unused(tx, points);
            Ok(())
        })?;
        self.versions.request_sweep();
        Ok(())
    }

    /// Records that a backend has all data of the point `number`, which ends its goal. Of its
    /// earlier marks, only those on `retained_points` stay.
    pub fn mark(
        &self,
        backend: &BackendId,
        number: u64,
        trusted_since: Timestamp,
        retained_points: &[u64],
    ) -> Result<()> {
        self.edit(Some(number), |point, after_checkpoint| {
            point.goal_of.retain(|id| id != backend);
            if point.number == number || !retained_points.contains(&point.number) {
                point.whole_on.retain(|mark| mark.backend != *backend);
            }
            if point.number == number {
                let backend = backend.clone();
                point.whole_on.push(WholeMark { backend, after_checkpoint, trusted_since });
            }
        })
    }

    /// Removes a backend's marks from the points before `number`.
    pub fn unmark_before(&self, backend: &BackendId, number: u64) -> Result<()> {
        self.edit(Some(number), |point, _| {
            if point.number < number {
                point.whole_on.retain(|mark| mark.backend != *backend);
            }
        })
    }

    /// Makes the point `number` a backend's goal. With `None`, the backend has no goal.
    pub fn set_goal(&self, backend: &BackendId, number: Option<u64>) -> Result<()> {
        self.edit(number, |point, _| {
            point.goal_of.retain(|id| id != backend);
            if Some(point.number) == number {
                point.goal_of.push(backend.clone());
            }
        })
    }

    /// Removes a backend's marks and its goal. Returns whether it had a mark.
    pub fn forget(&self, backend: &BackendId) -> Result<bool> {
        let points = self.db.restore_points();
        let had_mark = !points.whole_on(backend).is_empty();
        if had_mark || points.goal_of(backend).is_some() {
            self.edit(None, |point, _| {
                point.whole_on.retain(|mark| mark.backend != *backend);
                point.goal_of.retain(|id| id != backend);
            })?;
        }
        Ok(had_mark)
    }

    /// Returns the number of referenced contents that a backend awaits, according to `is_awaited`.
    pub fn lacking_count(&self, is_awaited: &dyn Fn(&Holders) -> bool) -> u64 {
        self.db.lock().coverage().pins(is_awaited)
    }

    /// Returns the contents that [`Self::lacking_count`] counts. Returns `None` if there are more
    /// than `limit`, or if one of them is not in the replication queue. Only that queue is scanned,
    /// so the cost does not grow with the size of the volume.
    pub fn lacking_contents(
        &self,
        is_awaited: &dyn Fn(&Holders) -> bool,
        limit: u64,
    ) -> Result<Option<Vec<Cid>>> {
        // Commits are locked out, so that the counters and the snapshot describe the same moment.
        let commit_lock = self.db.lock();
        let lacking_count = commit_lock.coverage().pins(is_awaited);
        let queue_len = commit_lock.stats().queued;
        let snapshot = self.db.snapshot()?;
        drop(commit_lock);

        if lacking_count == 0 {
            return Ok(Some(Vec::new()));
        }
        // With more lacking contents than queue rows, some of them cannot be queued.
        if lacking_count > limit.min(queue_len) {
            return Ok(None);
        }

        let trust_times = trusted_since(snapshot.as_ref())?;
        let mut lacking = Vec::new();
        snapshot.try_scan::<MetadataError>(&[keys::QUEUE], &[keys::QUEUE + 1], |key, _| {
            let root = Cid::try_from(keys::without_table(key))
                .map_err(|error| damaged(key, error.to_string()))?;
            let key = keys::of_cid(keys::CONTENT, &root);
            if let Some(value) = snapshot.get(&key)? {
                let record: ContentRecord = decode(&key, &value)?;
                if record.refs > 0 && is_awaited(&Holders::of(&record, &trust_times)) {
                    lacking.push(root);
                }
            }
            Ok(continue_if((lacking.len() as u64) < lacking_count))
        })?;

        let is_complete = lacking.len() as u64 == lacking_count;
        Ok(is_complete.then_some(lacking))
    }

    /// Visits the contents that a backend needs for the files that have changed since the point
    /// `number`. For a version that is stored as deltas, those are the deltas and their base,
    /// unless `has_blocks` says that the backend has the version's own blocks.
    pub fn each_changed_content(
        &self,
        number: u64,
        has_blocks: &dyn Fn(&Cid) -> Result<bool>,
        visit: &mut dyn FnMut(&Cid) -> Result<()>,
    ) -> Result<()> {
        self.versions.each_seen_version(&mut |version| {
            let is_in_point = version.seen_by.iter().any(|point| point.number == number);
            if version.inode.nlink == 0 || !is_in_point {
                return Ok(());
            }
            match self.deltas.ingredients(&version.root)? {
                Some(ingredients) if !has_blocks(&version.root)? => {
                    ingredients.iter().try_for_each(&mut *visit)
                }
                _ => visit(&version.root),
            }
        })
    }
}
