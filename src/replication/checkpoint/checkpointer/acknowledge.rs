//! Acknowledges a write once its metadata has the replicas that the consistency level requires.
//!
//! This has two parts. The local part writes a checkpoint with the changes. The remote part waits
//! until enough locations hold that checkpoint. Locations in one failure domain count as one.
//!
//! Checkpoints are identified by their sequence number, and a later one includes the changes of all
//! earlier ones.

use std::sync::Arc;

use cairnfs_base::types::BackendId;

use super::{CheckpointKind, Checkpointer, POLL_INTERVAL};
use crate::backend::registry::WaitProgress;
use crate::backend::status::BackendState;
use crate::error::{ReplicationError, Result};
use crate::machine::{Candidate, Decision, DomainSet, Requirement, domains_of};
use crate::policy::{Domain, Level, Policy, WriteResult};
use crate::send::deadline::{LevelDeadline, UploadState};
use crate::voting::wait::VoterWait;

/// The smallest metadata quorum, if there are that many locations.
const MIN_QUORUM: usize = 3;

/// Returns the metadata quorum among this many locations: a majority, but at least [`MIN_QUORUM`]
/// and at most all of them.
fn quorum_among(locations: usize) -> usize {
    MIN_QUORUM.max(locations / 2 + 1).min(locations)
}

/// The copies that a checkpoint has and needs.
struct Requirements {
    /// As many copies as the level requires of file data, counted in the policy's failure domains.
    level: Requirement,
    /// The metadata quorum, counted in devices.
    quorum: Requirement,
}

impl Checkpointer {
    /// Waits until all changes committed before the call are in a delta that is durable on as many
    /// locations as the level requires for metadata. Concurrent calls share one delta. At
    /// `LOCAL_DURABILITY`, only the engine is persisted and no delta is written.
    ///
    /// # Errors
    /// Returns `Metadata` or `Io` if the local write fails, or `BelowLevel` if the level is not
    /// reached and the policy fails degraded writes.
    pub fn acknowledge(self: &Arc<Self>, policy: &Policy) -> Result<WriteResult> {
        match self.record(policy)? {
            Some(sequence) => self.bridge.block_on(self.reached(sequence, policy)),
            None => Ok(WriteResult::TargetAchieved),
        }
    }

    /// Performs the local part of [`Checkpointer::acknowledge`]. Returns the sequence that the
    /// backends must receive, or `None` if no replication is required.
    ///
    /// # Errors
    /// Returns `Metadata` or `Io` if the local write fails.
    pub fn record(&self, policy: &Policy) -> Result<Option<u64>> {
        self.namespace.engine().persist()?;
        self.registry.refuse_if_fenced()?;
        if policy.level == Level::LocalDurability || self.registry.is_empty() {
            self.note_local_sync();
            return Ok(None);
        }
        self.write_shared(CheckpointKind::Delta).map(Some)
    }

    /// Performs the remote part of [`Checkpointer::acknowledge`]: waits until enough locations hold
    /// `sequence`, for as long as an upload that it needs advances. Does not wait for unreachable
    /// backends, and does not occupy a thread.
    ///
    /// # Errors
    /// Returns `BelowLevel` if the level is not reached and the policy fails degraded writes.
    pub fn reached(
        self: &Arc<Self>,
        sequence: u64,
        policy: &Policy,
    ) -> impl Future<Output = Result<WriteResult>> + Send + use<> {
        let this = Arc::clone(self);
        let policy = policy.clone();
        async move {
            let mut voters = VoterWait::new(&this.registry, &policy);
            let mut deadline = LevelDeadline::new(this.options.level_deadline, &this.clock);

            let mut changes = this.change_count.subscribe();
            loop {
                let holders = this.holders_of(sequence);
                let Requirements { level, quorum } = this.requirements(&holders, &policy);
                this.registry.refuse_if_fenced()?;
                // Unless the local store is a cache, it is one of the copies that `quorum` counts.
                let is_on_backend = quorum.have > usize::from(!this.registry.is_local_cache());
                let is_late = deadline.has_expired(this.needed_uploads(&holders, &policy))
                    || this.registry.write_refusal().is_some()
                    || this.shutdown.is_triggered();
                let waiter = this.registry.waiter(&policy, WaitProgress { is_on_backend, is_late });

                // A cluster's *voting stores* are its nodes' own disks. Those that are recorded as
                // up to date must have the checkpoint too.
                let is_in_sync =
                    voters.is_met(|id| this.sequence_held_by(id) >= sequence, is_late)?;
                let decision =
                    if is_in_sync { waiter.decide(&[level, quorum]) } else { Decision::Wait };
                let outcome = match decision {
                    Decision::Wait => {
                        this.note_awaited(sequence);
                        // A change and a timeout both just lead to the next check.
                        drop(tokio::time::timeout(POLL_INTERVAL, changes.changed()).await);
                        continue;
                    }
                    Decision::Succeed if this.is_target_out_of_reach(&policy) => {
                        Ok(WriteResult::QuorumAchieved)
                    }
                    Decision::Succeed => Ok(WriteResult::TargetAchieved),
                    Decision::Degrade if is_on_backend => Ok(WriteResult::BelowQuorum),
                    Decision::Degrade => Ok(WriteResult::NoReplication),
                    Decision::Fail(Requirement { have, want, .. }) => {
                        let reason = "the metadata has not reached enough backends".to_owned();
                        Err(ReplicationError::BelowLevel { have, want, reason })
                    }
                };

                this.raise_required(sequence);
                return outcome;
            }
        }
    }

    /// Returns whether an outage leaves the metadata fewer reachable copies than the target.
    fn is_target_out_of_reach(&self, policy: &Policy) -> bool {
        let locations = self.registry.locations();
        let backends = || locations.all.iter().filter(|location| !location.id.is_local());
        let reachable: Vec<BackendId> = backends()
            .filter(|backend| backend.readable)
            .map(|backend| backend.id.clone())
            .collect();
        reachable.len() < backends().count()
            && domains_of(&locations, &reachable, policy.distinct).len()
                < usize::from(policy.target)
    }

    /// Returns the backends that hold checkpoint `sequence` or a later one.
    fn holders_of(&self, sequence: u64) -> Vec<BackendId> {
        let state = self.state.lock();
        let holders = state.complete.iter().filter(|(_, held)| **held >= sequence);
        holders.map(|(id, _)| id.clone()).collect()
    }

    /// Returns the state of the uploads to the backends that a checkpoint needs besides `holders`.
    fn needed_uploads(&self, holders: &[BackendId], policy: &Policy) -> UploadState {
        let present = self.requirements(holders, policy);
        let awaited_voters = self.registry.voting.awaited_backends();
        let is_needed = |id: &BackendId| {
            let with_it = self.requirements(&[holders, std::slice::from_ref(id)].concat(), policy);
            let raises =
                |now: Requirement, then: Requirement| !now.is_met() && then.have > now.have;
            raises(present.level, with_it.level)
                || raises(present.quorum, with_it.quorum)
                || awaited_voters.contains(id)
        };

        let locations = self.registry.locations();
        let mut state = UploadState::Idle;
        for Candidate { id, available, .. } in &locations.all {
            if *available && !id.is_local() && !holders.contains(id) && is_needed(id) {
                state = state.max(self.upload_state(id));
            }
        }
        state
    }

    /// Records that checkpoint `sequence` was waited for. From now on, a backend counts as holding
    /// the metadata only if it has the changes to files up to that checkpoint.
    fn raise_required(&self, sequence: u64) {
        let mut state = self.state.lock();
        let changed = state.history.last_change.as_ref().map_or(0, |last| last.sequence);
        state.required = state.required.max(sequence.min(changed));
    }

    /// Returns the number of failure domains that must have the metadata for an `fsync`.
    pub(crate) fn quorum(&self, policy: &Policy) -> usize {
        self.metadata_copies(policy).max(self.data_copies(policy))
    }

    /// Like [`Checkpointer::quorum`], if `workers` other nodes also count as locations.
    pub(crate) fn quorum_with(&self, policy: &Policy, workers: usize) -> usize {
        let locations = self.registry.prompt_domain_count() + workers;
        let with_workers = match policy.level {
            Level::Quorum => quorum_among(locations),
            Level::All => locations,
            _ => 0,
        };
        with_workers.max(self.quorum(policy))
    }

    /// Returns the number of copies that the level requires of file data.
    fn data_copies(&self, policy: &Policy) -> usize {
        let configured = self.registry.locations().configured(&DomainSet::default(), policy);
        policy.copies_to_wait_for(configured, !self.registry.is_local_cache()).min(configured)
    }

    /// Compares a checkpoint's copies on `holders` with the two numbers that it must reach.
    fn requirements(&self, holders: &[BackendId], policy: &Policy) -> Requirements {
        let locations = self.registry.locations();
        let held = domains_of(&locations, holders, policy.distinct);
        let devices = domains_of(&locations, holders, Domain::Device);
        let wanted = self.metadata_copies(policy);

        // A backend that is down may return during the wait, but a read-only one takes no copy.
        let mut backends = locations.all.iter().filter(|location| !location.id.is_local());
        let is_all_read_only = backends.all(|backend| backend.state == BackendState::ReadOnly);
        let reachable = if is_all_read_only { devices.len() } else { wanted };
        Requirements {
            level: Requirement::new(
                held.len(),
                self.data_copies(policy),
                locations.reachable(&held, 0, policy),
            ),
            quorum: Requirement::new(devices.len(), wanted, reachable),
        }
    }

    /// Returns the number of metadata replicas that the level requires. For N reachable locations
    /// the quorum is `max(3, N/2 + 1)`, capped at N. A backend whose writes wait for a blockchain
    /// counts towards N only if the file data needs it too.
    fn metadata_copies(&self, policy: &Policy) -> usize {
        if self.registry.voting.has_voters() {
            // The write waits for the cluster's in-sync voting stores instead.
            return 0;
        }

        let locations = self.registry.writable_domain_count().max(1);
        let local_counts = !self.registry.is_local_cache();
        match policy.level {
            Level::LocalDurability => usize::from(local_counts),
            Level::Progressive => 1,
            Level::Single | Level::Tiered => {
                policy.copies_to_wait_for(locations, local_counts).min(locations)
            }
            Level::Quorum => {
                let for_data = policy.copies_to_wait_for(locations, local_counts).min(locations);
                quorum_among(self.registry.prompt_domain_count().max(for_data))
            }
            Level::All => locations,
        }
    }
}
