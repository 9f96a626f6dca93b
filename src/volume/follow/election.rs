//! Takes over the backends for a node that has been elected as the leader of its cluster.
//!
//! The new leader must fence the previous one, and must see every write that it acknowledged. If
//! the volume has voting stores, a majority of them suffices. Otherwise the node needs every
//! writable backend, unless the user forces the takeover.
//!
//! A *ballot* holds the responses of the voters.

use std::time::Duration;

use cairnfs_backends::BackendSpec;
use cairnfs_backends::journal::vote::Term;
use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed};
use cairnfs_metadata::Namespace;
use cairnfs_replication::voting::{Ballot, Election};
use cairnfs_replication::{BackendNote, Ownership, Registry, Survey, Tombstone};

/// The basis on which a new leader may take over.
pub(crate) enum Quorum {
    /// A majority of the voters has responded. The other backends are not needed.
    Voters(Election),
    /// The volume has no voters, or the user forces a takeover without their majority. The surveyed
    /// backends satisfy [`require_backends`].
    Backends,
}

impl Quorum {
    /// Returns the election, if the takeover rests on one.
    pub(crate) fn into_election(self) -> Option<Election> {
        match self {
            Self::Voters(election) => Some(election),
            Self::Backends => None,
        }
    }
}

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

/// Returns the basis on which a leader may take over, or fails if the surveyed backends do not
/// suffice.
pub(super) fn require_quorum(
    ballot: &Ballot,
    survey: &Survey,
    specs: &[BackendSpec],
    force: bool,
) -> Result<Quorum> {
    if let Some(election) = ballot.election() {
        match election.obstacle() {
            None => return Ok(Quorum::Voters(election)),
            Some(cause) if !force => return Err(Error::new(ErrorCode::Degraded, cause)),
            // The user forces the takeover without a majority, so the rule for backends applies.
            Some(_) => {}
        }
    }
    require_backends(survey, specs, force)?;
    Ok(Quorum::Backends)
}

/// Fences the previous leader, first on the voters and then on the backends of the quorum.
/// Afterwards `survey` has the final state of the fenced backends.
///
/// Returns the quorum that remains after fencing.
pub(crate) fn fence_previous_leader(
    survey: &mut Survey,
    registry: &Registry,
    ownership: &Ownership,
    specs: &[BackendSpec],
    force: bool,
    deadline: Duration,
) -> Result<Quorum> {
    let term = *registry.term().get().ok_or_else(|| failed("this node has not been elected"))?;
    let ballot = fence_voters(survey, registry, term)?;
    let quorum = require_quorum(&ballot, survey, specs, force)?;

    // Fence the backends of the quorum, by taking over their ownership.
    match &quorum {
        Quorum::Voters(election) => survey.backends.retain(|found| took_part(election, &found.id)),
        Quorum::Backends if force => {}
        Quorum::Backends => require_write_access(survey, specs)?,
    }
    survey.seize(ownership, deadline).map_err(busy)?;

    // Beginning the term on the voters collects a new ballot, which lacks those that have failed
    // meanwhile. A takeover that began with a majority must end with one, even if it is forced.
    let final_ballot = ballot.begin(survey, &registry.voting, term);
    let tolerates_unreachable = force && matches!(quorum, Quorum::Backends);
    require_quorum(&final_ballot, survey, specs, tolerates_unreachable)
}

/// Makes the surveyed voters refuse the leaders before `term`. Fails if they know of a later one.
fn fence_voters(survey: &Survey, registry: &Registry, term: Term) -> Result<Ballot> {
    let ballot = Ballot::fence(survey, &registry.voting, term);
    if ballot.highest_epoch > term.epoch {
        return Err(busy("another node has been elected since"));
    }
    Ok(ballot)
}

/// Fails if a backend rejects this node's writes, since the previous leader cannot be fenced there.
fn require_write_access(survey: &Survey, specs: &[BackendSpec]) -> Result<()> {
    match specs.iter().find(|spec| rejects_writes(survey, spec)) {
        Some(spec) => Err(failed(format!("backend \"{}\" rejects this node's writes", spec.id))),
        None => Ok(()),
    }
}

/// Returns whether a backend is configured as writable, but the survey found it read-only.
fn rejects_writes(survey: &Survey, spec: &BackendSpec) -> bool {
    let found = survey.backends.iter().find(|surveyed| surveyed.id == spec.id);
    !spec.is_read_only() && found.is_some_and(|surveyed| surveyed.backend.capabilities().read_only)
}

/// Returns whether backend `id` is a voter that responded in `election`.
fn took_part(election: &Election, id: &BackendId) -> bool {
    election.present.values().any(|present| present == id)
}

/// Records that the backends which took no part in an election only lack recent changes. Their
/// replicas stay trusted unless they were wiped, and garbage collection does not wait for them.
pub(crate) fn note_unsurveyed(
    namespace: &Namespace,
    specs: &[BackendSpec],
    election: &Election,
) -> Result<()> {
    for spec in specs.iter().filter(|spec| !took_part(election, &spec.id)) {
        // A voter is listed under its marker, the random id that is stored on it. If it returns
        // with another marker, it was wiped or replaced. Other backends have no known marker.
        let marker =
            election.set.voters.iter().find(|(_, id)| **id == spec.id).map(|(store, _)| *store);
        BackendNote { marker, ..BackendNote::default() }.store(namespace, &spec.id)?;
    }
    Ok(())
}
