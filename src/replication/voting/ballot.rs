//! The requests that a candidate for leadership sends to the storage nodes.
//!
//! Each store keeps a *vote*: the latest term that it has seen, and the newest in-sync set. A
//! candidate reads the votes to learn whether a majority is reachable, fences the stores so that
//! they refuse earlier leaders, and then begins its own term on them. Terms are ordered by their
//! epoch.
//!
//! Each step goes to all stores of a [`Survey`], which holds the candidate's open backends.

use std::time::Duration;

use cairnfs_backends::journal::vote::{InSyncSet, Stores, Term, Vote, Voter};
use cairnfs_backends::{Backend, BackendError, ErrorKind};
use futures_util::future::{BoxFuture, join_all};

use super::rules::Election;
use super::state::Voting;
use crate::recovery::survey::{Survey, Surveyed};

/// The timeout of a request. It is short, because votes are a few kilobytes and wait for no upload.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

type Request<'r> = BoxFuture<'r, Result<Vote, BackendError>>;

/// Returns a backend's voting interface, or `None` if it cannot vote.
pub(super) fn voter_of(backend: &dyn Backend) -> Option<&dyn Voter> {
    backend.journal()?.voter()
}

/// Like [`voter_of`], if this session has the rights that a leader needs there.
pub(super) fn writable_voter(backend: &dyn Backend) -> Option<&dyn Voter> {
    let capabilities = backend.capabilities();
    let is_writable = capabilities.delete && capabilities.durable && !capabilities.read_only;
    if is_writable { voter_of(backend) } else { None }
}

/// Awaits a request, and fails with `Timeout` after [`REQUEST_TIMEOUT`].
pub(super) async fn with_deadline(request: Request<'_>) -> Result<Vote, BackendError> {
    let timed_out =
        || BackendError::new(ErrorKind::Timeout, format!("no response within {REQUEST_TIMEOUT:?}"));
    tokio::time::timeout(REQUEST_TIMEOUT, request).await.map_err(|_| timed_out())?
}

/// The combined result of one request to all surveyed storage nodes.
#[derive(Default)]
pub struct Ballot {
    /// The stores that have responded.
    responding: Stores,
    /// The newest in-sync set that is known after their responses.
    newest: Option<InSyncSet>,
    /// The highest epoch in any vote or in that set.
    pub highest_epoch: u64,
}

impl Ballot {
    /// Sends `request` to all surveyed stores at once, and gathers their votes.
    fn collect<'s>(
        survey: &'s Survey,
        voting: &Voting,
        request: impl Fn(&'s dyn Backend) -> Option<Request<'s>>,
    ) -> Self {
        let call = |surveyed: &'s Surveyed| {
            let pending_vote = request(surveyed.backend.as_ref())?;
            Some(async move { (surveyed, with_deadline(pending_vote).await) })
        };

        let responses = survey.bridge.block_on(join_all(survey.backends.iter().filter_map(call)));

        let mut ballot = Self::default();
        for (surveyed, response) in responses {
            match response {
                Ok(vote) => {
                    voting.note_reported_set(vote.in_sync.as_ref());
                    ballot.highest_epoch = ballot.highest_epoch.max(vote.epoch());
                    if let Some(store) = surveyed.backend.id() {
                        ballot.responding.insert(store, surveyed.id.clone());
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, backend = %surveyed.id, "a store does not vote");
                }
            }
        }

        ballot.newest = voting.newest_set();
        if let Some(set) = &ballot.newest {
            ballot.highest_epoch = ballot.highest_epoch.max(set.epoch);
        }
        ballot
    }

    /// Reads the votes of the surveyed stores without changing them.
    pub fn read(survey: &Survey, voting: &Voting) -> Self {
        Self::collect(survey, voting, |backend| Some(voter_of(backend)?.read_vote(survey.volume)))
    }

    /// Makes the stores refuse every earlier leader.
    pub fn fence(survey: &Survey, voting: &Voting, term: Term) -> Self {
        Self::collect(survey, voting, |backend| {
            let voter = writable_voter(backend)?;
            voter.bind(term);
            Some(voter.advance(None))
        })
    }

    /// Returns the voters that a new leader could take over with, or `None` if the volume has no
    /// voters.
    pub fn election(&self) -> Option<Election> {
        Election::new(self.newest.as_ref()?, &self.responding)
    }

    /// Begins `term` on the fenced stores, so that later leaders recognise what it leaves behind.
    /// Without a majority, as in a forced promotion, the volume has no voters from now on.
    #[must_use]
    pub fn begin(self, survey: &Survey, voting: &Voting, term: Term) -> Self {
        // If the responding voters could not elect a leader, the takeover must have been forced.
        let is_forced = self.election().is_some_and(|election| election.obstacle().is_some());
        let inherited = if is_forced { Some(InSyncSet::default()) } else { self.newest };
        let set = voting.begin_leading(term, inherited.as_ref());
        // A volume that has never had an in-sync set has none to write.
        Self::collect(survey, voting, |backend| {
            let voter = writable_voter(backend)?;
            inherited.is_some().then(|| voter.advance(Some(&set)))
        })
    }
}
