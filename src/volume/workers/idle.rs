//! Decides when a served volume is idle; `runtime::Activity` puts its threads to sleep then.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnfs_base::runtime::{Activity, Clock};
use cairnfs_base::types::Timestamp;
use cairnfs_metadata::Namespace;
use cairnfs_replication::Replicator;
use cairnfs_replication::machine::apart;
use cairnfs_vfs::Vfs;

use crate::handle::Volume;

/// The time without activity after which a volume is idle.
const IDLE_AFTER: Duration = Duration::from_secs(15);

/// Detects activity by polling counters, which also reveal work that is not reported explicitly.
pub(crate) struct IdleDetector {
    timer: IdleTimer,
    clock: Arc<dyn Clock>,
    vfs: Weak<Vfs>,
    namespace: Arc<Namespace>,
    replicator: Arc<Replicator>,
    /// The filesystem's count of changes at the last poll.
    writes: u64,
    /// The metadata's count of commits at the last poll.
    commits: u64,
}

impl IdleDetector {
    pub fn new(volume: &Volume) -> Self {
        let activity = volume.registry.activity().clone();
        Self {
            timer: IdleTimer { activity, last_active: volume.clock.now() },
            clock: Arc::clone(&volume.clock),
            vfs: Arc::downgrade(&volume.vfs),
            namespace: Arc::clone(&volume.namespace),
            replicator: Arc::clone(&volume.replicator),
            writes: 0,
            commits: 0,
        }
    }

    /// Call this about once a second. Reads counters only.
    pub fn poll(&mut self) {
        let activity = &self.timer.activity;
        let writes = self.vfs.upgrade().map_or(self.writes, |vfs| vfs.changes());
        if writes != self.writes {
            self.writes = writes;
            activity.note();
        }

        // Commits and pending replication work wake the sleeping threads once, but do not end the
        // idle state: checkpoints and periodic scans cause them too.
        let commits = self.namespace.commits();
        let has_committed = commits != self.commits;
        self.commits = commits;
        if has_committed || self.has_replication_work() {
            activity.nudge();
        }
        self.timer.tick(self.clock.now());
    }

    /// Returns whether a requested replication sweep is unfinished, or replicas await verification.
    fn has_replication_work(&self) -> bool {
        !self.replicator.machine().is_swept()
            || self.replicator.machine().queued_verifications() > 0
    }
}

/// Enters the idle state once no activity has been noted for [`IDLE_AFTER`].
struct IdleTimer {
    activity: Activity,
    last_active: Timestamp,
}

impl IdleTimer {
    fn tick(&mut self, now: Timestamp) {
        if self.activity.take_noted() {
            self.last_active = now;
        } else if !self.activity.is_idle() && apart(self.last_active, now) >= IDLE_AFTER {
            self.activity.enter_idle();
            tracing::debug!("the volume is idle");
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::runtime::ManualClock;

    use super::*;

    #[test]
    fn activity_restarts_the_timer() {
        let clock = ManualClock::default();
        let activity = Activity::default();
        let mut timer = IdleTimer { activity: activity.clone(), last_active: clock.now() };
        let mut idle_after = |time| {
            clock.advance(time);
            timer.tick(clock.now());
            activity.is_idle()
        };
        assert!(!idle_after(IDLE_AFTER / 2));

        activity.note();
        assert!(!idle_after(IDLE_AFTER / 2));
        assert!(!idle_after(IDLE_AFTER / 2));
        assert!(idle_after(IDLE_AFTER / 2));
        activity.note();
        assert!(!idle_after(IDLE_AFTER));
    }
}
