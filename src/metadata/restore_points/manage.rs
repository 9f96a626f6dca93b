//! Lists, holds and removes restore points.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::records::{Points, RestorePoint, point_key};
use crate::metadata::catalog::contents::Catalog;
use crate::metadata::catalog::stats::Stats;
use crate::metadata::database::{Database, Tx};
use crate::metadata::engine::traits::{Commit, transact};
use crate::metadata::error::{MetadataError, Result};
use crate::metadata::keys;
use crate::metadata::records::{decode, encode};
use crate::types::Cid;
use crate::types::macros::component;

pub(super) fn put_point(tx: &mut Tx<'_>, point: &RestorePoint) -> Result<()> {
    let json = serde_json::to_vec(point).map_err(|e| MetadataError::Storage(e.to_string()))?;
    let key = point_key(point.number);
    tx.inner.put(&key, &json);
    tx.marked.push(key);
    Ok(())
}

component! {
    /// The restore points, with their versions and deltas.
    pub(crate) struct RestorePoints(db: &Arc<Database>, catalog: &Arc<Catalog>) {
        /// Held while versions are swept.
        pub(super) version_sweep: Mutex<()> = Mutex::default(),
        pub(super) has_unswept_versions: AtomicBool = AtomicBool::default(),
        pub(super) db: Arc<Database> = Arc::clone(db),
        pub(super) catalog: Arc<Catalog> = Arc::clone(catalog),
    }
}

impl RestorePoints {
    pub fn list(&self) -> Arc<Points> {
        self.db.restore_points()
    }

    /// Reads the points from rows that were just opened or loaded.
    pub fn load(&self) -> Result<()> {
        let points = Points::load(self.db.engine.snapshot()?.as_ref())?;
        self.has_unswept_versions.store(points.last_number > 0, Ordering::Release);
        *self.db.points.write() = Arc::new(points);
        Ok(())
    }

    /// Returns the [`RestorePoint::state`] of the newest point, if the tree has not changed since.
    pub fn unchanged_state(&self) -> Result<Option<u64>> {
        let points = self.db.restore_points();
        let key = keys::UNCHANGED_SINCE;
        let since: Option<u64> = self.db.engine.get(key)?.map(|v| decode(key, &v)).transpose()?;
        Ok(points.all.last().filter(|newest| since == Some(newest.number)).map(|point| point.state))
    }

    /// Changes the points while no other transaction commits. Those in progress are retried.
    pub(super) fn edit_points<T>(
        &self,
        mut edit: impl FnMut(&mut Tx<'_>, &mut Points, &Stats) -> Result<T>,
    ) -> Result<T> {
        self.db.engine.admit()?;
        let mut state = self.db.commit_state.lock();
        let mut points = Points::clone(&self.db.restore_points());
        let mut begun = self.db.begin()?;
        let (value, changes) =
            self.db.attempt(&mut begun, &mut |tx| edit(tx, &mut points, &state.stats))?;
        if self.db.commit(&mut state, begun, &changes)? == Commit::Conflict {
            return Err(MetadataError::Contended);
        }
        *self.db.points.write() = Arc::new(points);
        Ok(value)
    }

    /// Removes those of the points that are not held, and returns their count. Their versions stay
    /// until [`Self::sweep_versions`].
    pub fn remove(&self, numbers: &[u64]) -> Result<u64> {
        if numbers.is_empty() {
            return Ok(0);
        }
        let removed = self.edit_points(|tx, points, _| {
            let chosen = |point: &mut RestorePoint| !point.held && numbers.contains(&point.number);
            let mut count = 0;
            for point in points.all.extract_if(.., chosen) {
                tx.remove(point_key(point.number));
                count += 1;
            }
            Ok(count)
        })?;
        self.has_unswept_versions.store(true, Ordering::Release);
        Ok(removed)
    }

    /// Keeps an automatic point from expiring for `seconds` of mounted time, and returns it.
    pub fn keep(&self, number: u64, seconds: u64) -> Result<RestorePoint> {
        self.edit_points(|tx, points, _| {
            let until_s = points.clock.seconds().saturating_add(seconds);
            let point = points.all.iter_mut().find(|point| point.number == number);
            let point = point.ok_or(MetadataError::NotFound)?;
            point.kept_until_s = until_s;
            put_point(tx, point).map(|()| point.clone())
        })
    }

    /// Stores the clock by which points age, if one can expire. A crash sets it back to the last
    /// call, so that points stay longer.
    pub fn save_mounted_time(&self) -> Result<()> {
        let points = self.db.restore_points();
        if points.all.iter().all(RestorePoint::is_pinned) {
            return Ok(());
        }
        // Not by `run`, whose commits count as activity.
        transact(self.db.engine.as_ref(), |tx| {
            tx.put(keys::MOUNTED_SECONDS, &encode(&points.clock.seconds()));
            Ok(())
        })
    }

    /// Sets or ends a hold. The references of existing versions follow in the next sweep.
    pub fn hold(&self, number: u64, held: bool) -> Result<()> {
        self.edit_points(|tx, points, _| {
            let point = points.all.iter_mut().find(|point| point.number == number);
            let point = point.ok_or(MetadataError::NotFound)?;
            point.held = held;
            put_point(tx, point)
        })?;
        self.has_unswept_versions.store(true, Ordering::Release);
        Ok(())
    }

    /// Returns whether a file that gets `root` as its content can be expected to be readable.
    pub fn is_stored(&self, root: &Cid) -> Result<bool> {
        Ok(self.catalog.is_stored_in_blocks(root)? || self.deltas_to_rebuild(root)?.is_some())
    }
}
