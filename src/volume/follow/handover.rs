//! Ends a session of a cluster's node, so that its next session or another node can take over.
//!
//! A node starts a new session whenever its role changes. A leader that hands over uploads all its
//! changes first. A standby, which is a former leader, compares its tree with the backends to find
//! out whether it may lead again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::{Backend, BackendSpec, wrap};
use cairnfs_base::runtime::Worker;
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed};
use cairnfs_base::types::{BackendId, counted};
use cairnfs_replication::voting::Ballot;
use cairnfs_replication::{Follower, Reading, Relation, Survey, preserve, relation_to_backends};

use super::election::{require_backends, require_quorum};
use crate::backend::connect::open_backend;
use crate::backend::spending;
use crate::handle::Volume;
use crate::safety::{Assessor, add_backlog};
use crate::startup::{Handover, RunningFollower, SURVEY_DEADLINE};
use crate::workers::metrics_history;

/// The time that each step of a planned handover waits for uploads.
const UPLOAD_DEADLINE: Duration = Duration::from_secs(20);
/// A planned handover stops writes only once the replication lag is below this.
const HANDOVER_LAG: Duration = Duration::from_secs(2);
/// The time in which a replaced session may finish the downloads that reads are waiting for.
const READ_DEADLINE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the error for a planned handover that the leader has abandoned because of `cause`.
pub fn refusal_to_hand_over(cause: &str) -> Error {
    Error::new(ErrorCode::Degraded, format!("the leader keeps its role: {cause}"))
        .with_hint("check the status of its volume, on that machine")
}

/// The result of comparing a standby's tree with the backends.
pub enum Standing {
    /// The standby has every change that the backends have, so it may lead.
    Current,
    /// Another node has written since, and the standby's tree may be replaced. If the standby had
    /// changes of its own, `conflict` is the id under which they were uploaded.
    Superseded { conflict: Option<String> },
}

impl Volume {
    /// Returns the parts that the next session shares with this one.
    #[doc(hidden)]
    pub fn handover(&self) -> Handover {
        Handover {
            namespace: Arc::clone(&self.namespace),
            store: Arc::clone(&self.store),
            lock: Arc::clone(&self.lock),
            schedule_log: Arc::clone(&self.schedule_log),
            bridge: self.bridge.clone(),
            uses_spare_indexes: self.uses_spare_indexes,
            following: self
                .follower
                .clone()
                .map(|follower| RunningFollower { follower, vfs: Arc::clone(&self.vfs) }),
        }
    }

    /// Returns the backends that a change of leader does not wait for. Without voters there are
    /// none. With voters, they are:
    ///
    /// - the storage nodes (other Cairn processes) that are not open or have missed a heartbeat;
    /// - all other kinds of backend, unless `force` is set.
    #[doc(hidden)]
    pub fn dispensable_backends(&self, force: bool) -> Vec<BackendId> {
        let voting = &self.registry.voting;
        let is_dispensable = |spec: &BackendSpec| {
            if spec.is_storage_node() {
                self.registry.get(&spec.id).is_none() || voting.liveness.is_silent(&spec.id)
            } else {
                !force
            }
        };

        let specs = self.registry.specs();
        if !voting.has_voters() {
            return Vec::new();
        }
        specs.into_iter().filter(is_dispensable).map(|spec| spec.id).collect()
    }

    /// Surveys the backends that a change of leader needs. A passive session, which only reads the
    /// backends, also updates its list of them from any tombstones that it finds.
    fn survey(&self, force: bool, reading: Reading) -> Result<Survey> {
        let specs = self.registry.specs();
        let dispensable = self.dispensable_backends(force);
        let mut backends = self.registry.reachable();
        backends.retain(|(id, _)| !dispensable.contains(id));
        if self.registry.voting.has_voters() {
            // Make the calls to a voter fail once it misses heartbeats, while another one responds.
            self.registry.voting.liveness.impatient(&mut backends);
        }

        let mut survey = Survey::run_until_silent(
            self.identity.id,
            &backends,
            &self.bridge,
            SURVEY_DEADLINE,
            reading,
        );
        for surveyed in &survey.backends {
            if self.registry.is_passive()
                && let Some(tombstone) = &surveyed.heads.tombstone
            {
                self.leave_removed(&surveyed.id, tombstone)?;
            }
        }

        // A tombstone may have given a backend's id a new address. That backend was surveyed at the
        // old one, so its result is dropped.
        let moved: Vec<_> =
            self.registry.specs().into_iter().filter(|spec| !specs.contains(spec)).collect();
        survey.backends.retain(|surveyed| moved.iter().all(|spec| spec.id != surveyed.id));
        Ok(survey)
    }

    /// Checks that enough backends are reachable for this node to lead, and returns the highest
    /// epoch on them.
    ///
    /// # Errors
    /// `Degraded` if this node could not lead, because a backend is unreachable.
    #[doc(hidden)]
    pub fn check_backends(&self, force: bool) -> Result<u64> {
        let survey = self.survey(force, Reading::Claims)?;
        let ballot = Ballot::read(&survey, &self.registry.voting);
        require_quorum(&ballot, &survey, &self.registry.specs(), force)
            .map_err(|failure| self.add_backend_error(failure, &survey))?;
        Ok(survey.highest_epoch().max(ballot.highest_epoch))
    }

    /// Appends the last error of a backend that is missing from `survey`, if one has reported any.
    fn add_backend_error(&self, failure: Error, survey: &Survey) -> Error {
        let statuses = self.registry.statuses().into_iter();
        let mut missing = statuses
            .filter(|status| survey.backends.iter().all(|surveyed| surveyed.id != status.id));
        match missing.find(|status| !status.last_error.is_empty()) {
            Some(status) => Error::new(failure.code, format!("{failure} ({})", status.last_error)),
            None => failure,
        }
    }

    /// Compares a standby's tree with the backends. Uploads it as a conflict if both have changed.
    #[doc(hidden)]
    pub fn compare_standby(&self) -> Result<Standing> {
        let force = false;
        let mut survey = self.survey(force, Reading::Everything)?;
        // With voters, compare only with those that have every acknowledged write.
        if let Some(election) = Ballot::read(&survey, &self.registry.voting).election()
            && !election.sources().is_empty()
        {
            survey = survey.only(&election.sources());
            self.namespace.db.set_voters(election.set.voters.into_values().collect());
        }

        let tolerate_unreachable = true;
        require_backends(&survey, &self.registry.specs(), tolerate_unreachable)?;
        // The local history already contains the newest state of every backend.
        if survey.is_within(&self.checkpointer.history()) {
            return Ok(Standing::Current);
        }

        self.vfs.commit_all()?;
        let history = self.checkpointer.history();
        match relation_to_backends(&self.namespace, &history, &mut survey)? {
            Relation::Known => Ok(Standing::Current),
            Relation::Ahead => Ok(Standing::Superseded { conflict: None }),
            Relation::Diverged => {
                let id = self.upload_as_conflict(&mut survey)?;
                Ok(Standing::Superseded { conflict: Some(id) })
            }
        }
    }

    /// Uploads the changes that only this standby has. Returns the id of the resulting conflict.
    fn upload_as_conflict(&self, survey: &mut Survey) -> Result<String> {
        // Leftovers are changes that this node never acknowledged while it was the leader.
        let is_leftover = super::leftovers::has_only_leftovers(self, survey)?;

        // A standby has opened its backends read-only, so reopen those that were not removed.
        survey.backends.retain(|surveyed| surveyed.heads.tombstone.is_none());
        for surveyed in &mut survey.backends {
            let specs = self.registry.specs();
            if let Some(spec) = specs.iter().find(|spec| spec.id == surveyed.id) {
                surveyed.backend = self.open_for_writing(spec)?;
            }
        }

        preserve(&self.checkpointer, &self.replicator, survey, is_leftover).map_err(|error| {
            failed(format!("cannot upload the changes that only this node has: {error}"))
        })
    }

    /// Opens a separate, writable connection to a backend, with the configured call deadline.
    pub(super) fn open_for_writing(&self, spec: &BackendSpec) -> Result<Arc<dyn Backend>> {
        let mountpoint = None;
        let create = false;
        let backend = open_backend(spec, &self.dir, mountpoint, create)?.map_err(failed)?;
        let deadline = Duration::from_secs(self.config.replication.call_deadline_s);
        Ok(wrap::for_spec(backend, deadline, spec))
    }

    /// Polls `is_done` until it holds or `deadline` has passed, and returns whether it holds.
    fn wait_until(&self, deadline: Duration, is_done: impl Fn() -> bool) -> bool {
        let start = Instant::now();
        while !is_done() {
            if start.elapsed() >= deadline || self.reads_shutdown.wait(POLL_INTERVAL) {
                return false;
            }
        }
        true
    }

    /// Returns how far replication is behind: the age of the oldest change to a closed file or a
    /// directory entry that no backend has.
    pub(crate) fn replication_lag(&self) -> Duration {
        let mut safety = Assessor::new(self).assess();
        if let Err(error) = add_backlog(self, &mut safety) {
            tracing::warn!(%error, "cannot read the replication queue");
        }
        Duration::from_millis(safety.lag_ms)
    }

    /// Returns the number of files that no backend has a copy of.
    #[doc(hidden)]
    pub fn local_only_files(&self) -> u64 {
        let coverage = self.namespace.holdings.coverage();
        coverage.files(|holders| holders.copies.iter().all(|copy| copy.id.is_local()))
    }

    /// Stops a leader's writes, and waits until the backends have all of them. After a failure,
    /// writes continue.
    #[doc(hidden)]
    pub fn flush_for_successor(&self) -> Result<()> {
        if !self.wait_until(UPLOAD_DEADLINE, || self.replication_lag() < HANDOVER_LAG) {
            return Err(refusal_to_hand_over("its uploads are too far behind"));
        }

        self.vfs.set_frozen(true);
        let flushed = self.upload_everything();
        if flushed.is_err() {
            self.vfs.set_frozen(false);
        }
        flushed
    }

    /// Commits all changes, and waits until a backend has each file and the last checkpoint.
    fn upload_everything(&self) -> Result<()> {
        self.vfs.commit_all()?;
        if !self.wait_until(UPLOAD_DEADLINE, || self.local_only_files() == 0) {
            let files = counted(self.local_only_files(), "file is", "files are");
            return Err(refusal_to_hand_over(&format!("{files} on no backend")));
        }
        self.events.flush();

        // A backend must have this checkpoint, but need not have the newest: one that only records
        // copies may be written during the wait.
        let sequence = self.checkpointer.write_local()?;
        let as_base = false;
        self.checkpointer.checkpoint_within(as_base, UPLOAD_DEADLINE)?;
        let has_checkpoint =
            |spec: &BackendSpec| self.checkpointer.sequence_held_by(&spec.id) >= sequence;
        if !self.registry.specs().iter().any(has_checkpoint) {
            return Err(refusal_to_hand_over("no backend has its last checkpoint"));
        }
        Ok(())
    }

    /// Stops everything that changes the tree or the local store, so that another session can
    /// start. Reads continue.
    #[doc(hidden)]
    pub fn quiesce(&self) {
        self.vfs.set_frozen(true);
        if self.shutdown.is_triggered() {
            return;
        }

        if self.follower.is_none() {
            // The next session recovers what is left, as after a crash.
            if let Err(error) = self.vfs.commit_all() {
                tracing::warn!(%error, "cannot commit every changed file");
            }
            self.vfs.retire();
        }

        self.events.flush();
        self.schedule_log.flush();
        self.shutdown.trigger();
        self.events.hurry();
        self.checkpointer.suspend();
        self.evictor.suspend();
        // Wait for a follower's running update. Later ones see the shutdown, and change nothing.
        drop(self.updating.write());

        spending::save_if_changed(&self.namespace, &self.registry, &mut spending::Spending::new());
        metrics_history::save(&self.history);
    }

    /// Ends a quiesced session that the next one has replaced.
    #[doc(hidden)]
    pub fn retire(&self) {
        debug_assert!(self.shutdown.is_triggered(), "the session was not quiesced");
        self.wait_until(READ_DEADLINE, || !self.replicator.is_downloading());
        self.vfs.retire();
        self.replicator.stop();
        self.reads_shutdown.trigger();
        self.checkpointer.retire();
    }

    /// Completes this node's promotion from follower to leader. Deletes the journal copies of
    /// `former_follower`, which nothing reads any more, and plans the replicas again in the
    /// background. Until then, the files have the replication states that the previous leader
    /// computed.
    pub(crate) fn complete_promotion(&self, former_follower: Option<&Arc<Follower>>) -> Result<()> {
        if let Some(follower) = former_follower {
            follower.remove_files()?;
        }

        let replicator = Arc::clone(&self.replicator);
        let replan = move || {
            if let Err(error) = replicator.replan() {
                tracing::error!(%error, "cannot plan the replicas; run `cairn heal`");
            }
        };
        Worker::new("cairn-replan").run(replan).map_err(failed)
    }
}
