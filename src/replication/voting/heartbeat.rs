//! The thread that reads one storage node's vote at short intervals, and reopens it after an
//! outage.
//!
//! The responses show which stores are alive, spread the newest in-sync set, and tell a leader that
//! it has been replaced.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnfs_backends::ErrorKind;
use cairnfs_base::runtime::{Clock, Shutdown};
use cairnfs_base::types::{BackendId, VolumeId};

use super::ballot::{voter_of, with_deadline};
use super::liveness::silence;
use crate::error::ReplicationError;
use crate::replicator::Replicator;

const INTERVAL: Duration = Duration::from_millis(200);
/// The interval while the volume has no voters or the store is down.
const SLOW_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between free-space queries to a store that is not in sync. It may have been full.
const SPACE_INTERVAL: Duration = Duration::from_secs(5);

/// The state of the heartbeat thread for the storage node `id`.
pub(super) struct Heartbeat {
    pub replicator: Weak<Replicator>,
    pub clock: Arc<dyn Clock>,
    pub volume: VolumeId,
    pub id: BackendId,
}

impl Heartbeat {
    /// Runs until the session ends or the backend is removed.
    pub fn run(self, shutdown: &Shutdown) {
        let mut pause = Duration::ZERO;
        let mut space_read_at = self.clock.instant();
        while !shutdown.wait(pause)
            && let Some(replicator) = self.replicator.upgrade()
        {
            let registry = Arc::clone(replicator.registry());
            if !registry.contains(&self.id) {
                registry.voting.liveness.forget(&self.id);
                return;
            }

            // The store is down, so try to reopen it.
            if registry.get(&self.id).is_none() {
                replicator.probe_now(&self.id);
            }

            let now = self.clock.instant();
            if now.duration_since(space_read_at) >= SPACE_INTERVAL
                && registry.voting.filling().contains_key(&self.id)
            {
                space_read_at = now;
                self.refresh_space(&replicator);
            }

            let is_up = self.send_heartbeat(&replicator);
            pause = if is_up && registry.voting.has_voters() { INTERVAL } else { SLOW_INTERVAL };
        }
    }

    /// Queries the store's free space in the background.
    fn refresh_space(&self, replicator: &Replicator) {
        let registry = Arc::clone(replicator.registry());
        let id = self.id.clone();
        let Some(backend) = registry.get(&id) else { return };
        replicator.bridge().spawn(async move {
            if let Ok(Ok(usage)) = tokio::time::timeout(SPACE_INTERVAL, backend.usage()).await {
                registry.set_usage(&id, usage);
            }
        });
    }

    /// Reads the store's vote. If that is for a later leader, *fences* this session, so that it
    /// accepts no more writes. Returns false if the store is down or cannot vote, or the call was
    /// cancelled. A request that fails with a backend error still returns true.
    fn send_heartbeat(&self, replicator: &Replicator) -> bool {
        let registry = replicator.registry();
        let voting = &registry.voting;
        let Some((backend, down)) = registry.get_with_cancel(&self.id) else { return false };
        let Some(voter) = voter_of(backend.as_ref()) else { return false };
        let request = voter.read_vote(self.volume);
        let sent_at = self.clock.instant();
        voting.liveness.sent(&self.id, sent_at);

        let vote = match replicator.shared.calls.until(down).wait(with_deadline(request)) {
            Ok(vote) => vote,
            Err(ReplicationError::Backend(error)) => {
                if error.kind != ErrorKind::Timeout {
                    registry.failed(&self.id, &error);
                } else if voting.has_voters() && !voting.filling().contains_key(&self.id) {
                    // A timeout counts only if the volume has voters and this store is not catching
                    // up. Otherwise uploads may be saturating a slow link, and they have their own
                    // timeout.
                    registry.failed(&self.id, &silence());
                }
                return true;
            }
            Err(_) => return false,
        };

        voting.liveness.record_response(&self.id, sent_at);
        voting.note_reported_set(vote.in_sync.as_ref());
        // Only a leader has a roster. A store that refuses its term has seen another leader.
        if voting.roster().is_some_and(|roster| !vote.admits(&roster.term)) {
            let reason = format!(
                "store \"{}\" has voted for another leader, in epoch {}",
                self.id,
                vote.epoch()
            );
            if registry.fence(reason.clone()) {
                tracing::error!(reason, "this mount is fenced and accepts no more writes");
            }
        }

        true
    }
}
