//! Takes over the backends for a node that has been elected as the leader of its cluster.
//!
//! The new leader must fence the previous one, and must see every write that it acknowledged. If
//! the volume has voting stores, a majority of them suffices. Otherwise the node needs every
//! writable backend, unless the user forces the takeover.
//!
//! To *fence* a leader is to stop it from acknowledging further writes. A *survey* is the state
//! that was read from each reachable backend. A *voter* is a node's own store, and a *ballot* holds
//! the responses of the voters. A *tombstone* marks a backend that was removed from the volume.

use std::time::Duration;

use crate::backends::BackendSpec;
use crate::metadata::Namespace;
use crate::replication::voting::{Ballot, Election};
use crate::replication::{BackendNote, Ownership, Registry, Survey, Tombstone};
use crate::types::error::{Error, ErrorCode, Result, busy, failed};

/// Fails unless all writable backends were surveyed, or with `force` at least one backend. The
/// previous leader may have acknowledged writes on any of them.
pub(crate) fn require_backends<'s>(
    survey: &Survey,
    specs: impl IntoIterator<Item = &'s BackendSpec>,
    force: bool,
) -> Result<()> {
    let is_missing =
        |spec: &&BackendSpec| survey.backends.iter().all(|surveyed| surveyed.id != spec.id);
    let missing = specs.into_iter().filter(|spec| !spec.is_read_only()).find(is_missing);
    if let Some(spec) = missing
        && (!force || survey.backends.is_empty())
    {
        let text = format!("backend \"{}\" is unreachable", spec.id);
        return Err(Error::new(ErrorCode::Degraded, text));
    }

    let has_only_removed = !survey.backends.is_empty()
        && survey.backends.iter().all(|surveyed| surveyed.heads.tombstone.is_some());
    if has_only_removed {
        return Err(failed(Tombstone::ONLY_REMOVED));
    }
    Ok(())
}

/// Fails unless the surveyed backends suffice for a leader to take over. Returns the election if a
/// majority of voters allows the takeover, and `None` if [`require_backends`] does.
pub(super) fn require_quorum(
    ballot: &Ballot,
    survey: &Survey,
    specs: &[BackendSpec],
    force: bool,
) -> Result<Option<Election>> {
    if let Some(election) = ballot.election() {
        match election.obstacle() {
            None => return Ok(Some(election)),
            Some(cause) if !force => return Err(Error::new(ErrorCode::Degraded, cause)),
            // The user forces the takeover without a majority, so the rule for backends applies.
            Some(_) => {}
        }
    }
    require_backends(survey, specs, force).map(|()| None)
}

/// Fences the previous leader. Afterwards `survey` has the final state of the fenced backends.
/// The result is that of [`require_quorum`].
pub(crate) fn seize(
    survey: &mut Survey,
    registry: &Registry,
    ownership: &Ownership,
    specs: &[BackendSpec],
    force: bool,
    deadline: Duration,
) -> Result<Option<Election>> {
    let term = *registry.term().get().ok_or_else(|| failed("this node has not been elected"))?;
    let ballot = Ballot::fence(survey, &registry.voting, term);
    if ballot.highest_epoch > term.epoch {
        return Err(busy("another node has been elected since"));
    }

    let rejects_writes = |spec: &&BackendSpec| {
        let found = survey.backends.iter().find(|surveyed| surveyed.id == spec.id);
        !spec.is_read_only()
            && found.is_some_and(|surveyed| surveyed.backend.capabilities().read_only)
    };
    let election = require_quorum(&ballot, survey, specs, force)?;
    if let Some(election) = &election {
        survey.backends.retain(|surveyed| election.present.values().any(|id| *id == surveyed.id));
    } else if let Some(spec) = specs.iter().find(rejects_writes)
        && !force
    {
        return Err(failed(format!("backend \"{}\" rejects this node's writes", spec.id)));
    }

    survey.seize(ownership, deadline).map_err(busy)?;
    // Backends may have failed meanwhile, so check again. A takeover that began with a majority
    // must end with one, even if it is forced.
    let ballot = ballot.begin(survey, &registry.voting, term);
    require_quorum(&ballot, survey, specs, force && election.is_none())
}

/// Notes that the backends outside an election are merely behind. Their replicas stay trusted
/// unless they were wiped, and garbage collection does not wait for them.
pub(crate) fn note_unsurveyed(
    namespace: &Namespace,
    specs: &[BackendSpec],
    election: &Election,
) -> Result<()> {
    for spec in specs.iter().filter(|spec| election.present.values().all(|id| *id != spec.id)) {
        let marker =
            election.set.voters.iter().find(|(_, id)| **id == spec.id).map(|(store, _)| *store);
        BackendNote { marker, ..BackendNote::default() }
            .store(namespace, &spec.id)
            .map_err(failed)?;
    }
    Ok(())
}
