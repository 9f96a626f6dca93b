//! Creates automatic restore points while the tree changes, and removes them as they age.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::RwLock;

use crate::config::Upkeep;
use crate::metadata::{Namespace, RestorePoint};
use crate::protocol::failure::{Failure, failed};
use crate::replication::Registry;
use crate::runtime::{Clock, Next, Schedule, Shutdown, Worker};
use crate::types::Timestamp;
use crate::vfs::Vfs;
use crate::volume::handle::Volume;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_mins(1);
/// Minimum interval between sweeps, each of which reads every version.
const SWEEP_INTERVAL: Duration = Duration::from_hours(1);
const HOUR_S: i64 = 3600;

/// Returns the automatic points that are no longer kept: all of the last hour stay, and then the
/// last of each hour for `keep_s`.
///
/// Age counts from the next point, since a point is the state of the tree until then. The newest
/// one of a quiet volume therefore stays, unless no more points are created.
fn expired(points: &[RestorePoint], now: Timestamp, keep_s: i64, is_on: bool) -> Vec<u64> {
    let is_expired = |position: usize, point: &RestorePoint| {
        let next_s = points.get(position + 1).map(|next| next.created.seconds);
        let until_s = if is_on { next_s.unwrap_or(now.seconds) } else { point.created.seconds };
        let age_s = now.seconds.saturating_sub(until_s);
        let hour = point.created.seconds.div_euclid(HOUR_S);
        let is_last_of_hour = next_s.is_none_or(|next_s| next_s.div_euclid(HOUR_S) != hour);
        !point.is_pinned() && age_s > HOUR_S && (age_s > keep_s || !is_last_of_hour)
    };
    let numbered = points.iter().enumerate().filter(|(at, point)| is_expired(*at, point));
    numbered.map(|(_, point)| point.number).collect()
}

/// Maintains the automatic restore points of a volume.
pub(crate) struct RestorePointKeeper {
    namespace: Arc<Namespace>,
    registry: Arc<Registry>,
    clock: Arc<dyn Clock>,
    upkeep: Arc<RwLock<Upkeep>>,
    shutdown: Shutdown,
    interval: Option<Duration>,
    /// The creation of the volume folder, from which the first interval counts.
    began: Timestamp,
}

impl RestorePointKeeper {
    pub fn new(volume: &Volume) -> Self {
        Self {
            namespace: Arc::clone(&volume.namespace),
            registry: Arc::clone(&volume.registry),
            clock: Arc::clone(&volume.clock),
            upkeep: Arc::clone(&volume.upkeep),
            shutdown: volume.shutdown.clone(),
            interval: volume.restore_points.interval(),
            began: volume.identity.created,
        }
    }

    /// Creates a point if one is due, so that it precedes the changes of this mount, and starts the
    /// thread.
    pub fn start(self, vfs: &Arc<Vfs>) -> std::io::Result<()> {
        if let Err(error) = self.create_if_due(vfs) {
            tracing::warn!(%error, "cannot create a restore point");
        }
        let activity = self.registry.activity().clone();
        let schedule = Schedule::new(POLL_INTERVAL, self.shutdown.clone(), activity);
        let (vfs, mut swept) = (Arc::downgrade(vfs), None::<Instant>);
        Worker::new("cairn-points").every(schedule, move || {
            if self.registry.is_fenced() {
                return Next::Continue;
            }
            let created = vfs.upgrade().map_or(Ok(()), |vfs| self.create_if_due(&vfs));
            // Removal frees space, so it runs even if the creation has failed.
            let mut done = self.remove_expired().and(created);
            if done.is_ok() && swept.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL) {
                (done, swept) = (self.sweep(), Some(Instant::now()));
            }
            let Err(error) = done else { return Next::Continue };
            tracing::warn!(%error, "cannot maintain the restore points; retrying");
            Next::Backoff(RETRY_DELAY)
        })
    }

    fn create_if_due(&self, vfs: &Vfs) -> Result<(), Failure> {
        let Some(interval) = self.interval else { return Ok(()) };
        let last =
            self.namespace.restore_points().all.last().map_or(self.began, |last| last.created);
        // The distance also counts backwards, so that a clock that was set back stops nothing.
        let passed = self.clock.now().as_nanos().abs_diff(last.as_nanos());
        if Duration::from_nanos(passed) < interval
            || self.namespace.unchanged_state().map_err(failed)?.is_some()
        {
            return Ok(());
        }
        if let Err(error) = vfs.commit_all() {
            tracing::warn!(%error, "a restore point has the previous content of a file being written");
        }
        self.namespace.create_restore_point(None, self.clock.now()).map_err(failed)?;
        self.namespace.engine().persist().map_err(failed)
    }

    pub fn remove_expired(&self) -> Result<(), Failure> {
        let keep_s = self.upkeep.read().replication.collect_grace_s.try_into().unwrap_or(i64::MAX);
        let points = self.namespace.restore_points();
        let expired = expired(&points.all, self.clock.now(), keep_s, self.interval.is_some());
        self.namespace.remove_restore_points(&expired).map(drop).map_err(failed)
    }

    /// Removes every automatic point that is not held, and returns their number.
    pub fn remove_all(&self) -> Result<u64, Failure> {
        let points = self.namespace.restore_points();
        let automatic = points.all.iter().filter(|point| !point.is_pinned());
        let numbers: Vec<u64> = automatic.map(|point| point.number).collect();
        self.namespace.remove_restore_points(&numbers).map_err(failed)
    }

    /// Deletes the versions of removed points, and updates the references of held ones.
    pub fn sweep(&self) -> Result<(), Failure> {
        let is_cancelled = || self.shutdown.is_triggered();
        self.namespace.sweep_versions(self.clock.now(), &is_cancelled).map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: i64 = 24 * HOUR_S;

    fn point(minute: i64) -> RestorePoint {
        RestorePoint {
            number: minute.cast_unsigned(),
            created: Timestamp { seconds: minute * 60, nanoseconds: 0 },
            first_new_ino: 0,
            state: 0,
            schedule: None,
            held: false,
            files: 0,
            directories: 0,
            bytes: 0,
        }
    }

    fn expire(points: &mut Vec<RestorePoint>, minute: i64, is_on: bool) {
        let numbers = expired(points, point(minute).created, DAY_S, is_on);
        points.retain(|point| !numbers.contains(&point.number));
    }

    #[test]
    fn points_thin_out_to_hourly_and_expire() {
        let mut points = Vec::new();
        for minute in (0..=3000).step_by(5) {
            points.push(point(minute));
            expire(&mut points, minute, true);
        }
        let minutes: Vec<u64> = points.iter().map(|point| point.number).collect();
        let hourly = (1555..2935).step_by(60);
        assert_eq!(minutes, hourly.chain((2935..=3000).step_by(5)).collect::<Vec<_>>());
    }

    #[test]
    fn quiet_volume_keeps_its_last_state_for_a_day_after_a_change() {
        let (week, mut points) = (7 * 24 * 60, vec![point(0)]);
        expire(&mut points, week, true);
        points.push(point(week));
        expire(&mut points, week + 24 * 60, true);
        assert_eq!(points.len(), 2);
        expire(&mut points, week + 24 * 60 + 1, true);
        assert_eq!(points, [point(week)]);
    }

    #[test]
    fn only_pinned_points_outlive_the_setting() {
        let held = RestorePoint { held: true, ..point(0) };
        let scheduled = RestorePoint { schedule: Some("daily".into()), ..point(5) };
        let mut points = vec![held.clone(), scheduled.clone(), point(10)];
        expire(&mut points, 3000, false);
        assert_eq!(points, [held, scheduled]);
    }
}
