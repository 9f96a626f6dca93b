//! Reads a volume's claims and heads from all its backends before a session starts, without copying
//! any data. From the result, the caller decides whether to refuse to start, to load a newer
//! checkpoint (a *fast-forward*), or to proceed.
//!
//! The backends are read in parallel, and one that fails or stays silent is left out of the
//! [`Survey`]. Its heads are provisional while another session owns the backends, so a takeover
//! fences that session first, and then surveys them again.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cairnfs_backends::wrap::{Around, Attempt, Operation, Wrapped};
use cairnfs_backends::{Backend, BackendError};
use cairnfs_base::runtime::progress::{self, unless_stalled_blocking};
use cairnfs_base::runtime::{Bridge, Shutdown, in_parallel, side_by_side};
use cairnfs_base::types::{BackendId, Cid, VolumeId};

use crate::checkpoint::transfer::Source;
use crate::error::{ReplicationError, Result};
use crate::history::{
    Head, Heads, LocalHistory, Tombstone, Version, manifest_names, manifest_prefix,
};
use crate::journal::reader::JournalCopy;
use crate::journal::segments::{self, Segment};
use crate::ownership::{Claim, Claims, OwnerRecord, Ownership, claim_prefix};

/// The maximum number of times that a journal is downloaded because a newer checkpoint has
/// appeared.
const JOURNAL_ATTEMPTS: usize = 4;

/// The extent of a cluster node's survey of each backend. An election waits for every backend, so
/// each round trip to the slowest one delays it.
#[derive(Debug, Clone, Copy)]
pub enum Reading {
    /// Reads the claims and the tombstone, but no head, in one round trip.
    Claims,
    /// Reads everything, in an order that gives a consistent result while an owner writes.
    Everything,
    /// Reads everything concurrently, from a backend that is fenced and no longer changes.
    Fenced,
}

/// Counts each response as progress, so that a series of slow calls is not taken for silence.
struct ProgressReporter;

#[async_trait]
impl Around for ProgressReporter {
    async fn around<T: Send + 'static>(
        &self,
        _: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        attempt().await.inspect(|_| progress::report())
    }
}

/// The volume's claims and heads on one backend.
#[derive(Clone)]
pub struct Surveyed {
    pub id: BackendId,
    pub backend: Arc<dyn Backend>,
    pub claims: Claims,
    pub heads: Heads,
    /// The last journal record of the session that wrote the newest head.
    pub last_record: Option<Version>,
}

impl Surveyed {
    /// Reads the claims, the heads and the end of the journal from one backend.
    pub fn read(
        id: BackendId,
        backend: Arc<dyn Backend>,
        volume: VolumeId,
        bridge: &Bridge,
    ) -> Result<Self> {
        let source = Source { backend: &backend, bridge };
        let claims = Claims::read(&source, &volume)?;
        let heads = Heads::read(&source, &volume)?;
        let last_record = last_journal_record(&source, &heads, || segments::list(&source, volume))?;
        Ok(Self { id, backend, claims, heads, last_record })
    }

    /// Reads only the claims and the tombstone. See [`Reading::Claims`].
    fn read_claims(
        id: BackendId,
        backend: Arc<dyn Backend>,
        volume: VolumeId,
        bridge: &Bridge,
    ) -> Result<Self> {
        let source = Source { backend: &backend, bridge };
        let (claims, names) =
            source.names_of_both(&claim_prefix(&volume), &manifest_prefix(&volume))?;
        let tombstone = Tombstone::read(&source, &volume, &names)?;

        let heads = Heads { tombstone, ..Heads::default() };
        Ok(Self { id, backend, claims: Claims::parse(&volume, claims), heads, last_record: None })
    }

    /// Like [`Self::read`], but reads the heads concurrently with the rest. See
    /// [`Reading::Fenced`].
    fn read_fenced(
        id: BackendId,
        backend: Arc<dyn Backend>,
        volume: VolumeId,
        bridge: &Bridge,
    ) -> Result<Self> {
        let source = Source { backend: &backend, bridge };
        let read_rest = || (Claims::read(&source, &volume), segments::list(&source, volume));
        let (heads, (claims, journal)) =
            side_by_side(|| Heads::read(&source, &volume), progress::inherit(read_rest))?;

        let heads = heads?;
        let last_record = last_journal_record(&source, &heads, || journal)?;
        Ok(Self { id, backend, claims: claims?, heads, last_record })
    }
}

/// Returns the last record in the stream of the newest head, among the segments that `list`
/// returns.
fn last_journal_record(
    source: &Source<'_>,
    heads: &Heads,
    list: impl FnOnce() -> Result<Vec<Segment>>,
) -> Result<Option<Version>> {
    let Some(head) = &heads.newest else { return Ok(None) };
    let stream = head.manifest.writer.stream();
    let sequence = segments::last_record(source, &list()?, stream)?;
    Ok((sequence > 0).then(|| Version { writer: stream.to_string(), sequence }))
}

/// Adds a backend's journal to `copy`. If a newer checkpoint has appeared meanwhile, updates
/// `heads` and downloads the journal again.
fn download_journal(
    source: &Source<'_>,
    volume: VolumeId,
    heads: &mut Heads,
    copy: &mut JournalCopy,
) -> Result<()> {
    for _ in 0..JOURNAL_ATTEMPTS {
        copy.download(source, volume)?;
        let current = Heads::read(source, &volume)?;
        if current.highest() <= heads.highest() {
            return Ok(());
        }
        *heads = current;
    }
    copy.download(source, volume)
}

/// Reads the newest manifest that a backend's names point to. Unlike a recovery, it does not fall
/// back on an older one. `before_read` receives its CID.
pub fn read_newest_manifest(
    backend: &Arc<dyn Backend>,
    volume: &VolumeId,
    bridge: &Bridge,
    before_read: impl FnOnce(&Cid) -> Result<()>,
) -> Result<Option<Head>> {
    let source = Source { backend, bridge };
    let names = source.call(backend.names(&manifest_prefix(volume)))?;
    let Some((_, id)) = manifest_names(volume, &names).pop() else { return Ok(None) };
    before_read(&id)?;
    Head::read(&source, &id).map(Some)
}

/// The highest claim on a surveyed backend.
#[derive(Clone, Copy)]
struct BackendClaim<'s> {
    surveyed: &'s Surveyed,
    claim: &'s Claim,
}

/// The claims and heads of every backend that responded.
#[derive(Clone)]
pub struct Survey {
    pub volume: VolumeId,
    pub bridge: Bridge,
    pub backends: Vec<Surveyed>,
}

impl Survey {
    /// Surveys the backends in parallel. Skips, with a warning, those that fail or time out.
    pub fn run(
        volume: VolumeId,
        backends: &[(BackendId, Arc<dyn Backend>)],
        bridge: &Bridge,
        deadline: Duration,
    ) -> Self {
        Self::run_with(volume, backends, bridge, deadline, Surveyed::read)
    }

    /// Like [`Survey::run`], but skips a slow backend only if it sends no response for `silence`.
    pub fn run_until_silent(
        volume: VolumeId,
        backends: &[(BackendId, Arc<dyn Backend>)],
        bridge: &Bridge,
        silence: Duration,
        reading: Reading,
    ) -> Self {
        let read = match reading {
            Reading::Claims => Surveyed::read_claims,
            Reading::Everything => Surveyed::read,
            Reading::Fenced => Surveyed::read_fenced,
        };
        let read_reporting = move |id, backend: Arc<dyn Backend>, volume, bridge: &Bridge| {
            let reporting = Wrapped::new(Arc::clone(&backend), ProgressReporter);
            // Read through the wrapper, but keep the plain backend in the result.
            Ok(Surveyed { backend, ..read(id, Arc::new(reporting), volume, bridge)? })
        };
        Self::run_with(volume, backends, bridge, silence, read_reporting)
    }

    /// Runs `read` on each backend in parallel, and omits those that fail or make no progress for
    /// `deadline`.
    fn run_with<R>(
        volume: VolumeId,
        backends: &[(BackendId, Arc<dyn Backend>)],
        bridge: &Bridge,
        deadline: Duration,
        read: R,
    ) -> Self
    where
        R: Fn(BackendId, Arc<dyn Backend>, VolumeId, &Bridge) -> Result<Surveyed>,
        R: Copy + Send + Sync + 'static,
    {
        let survey_one = |(id, backend): &(BackendId, Arc<dyn Backend>)| {
            let owned_id = id.clone();
            let backend = Arc::clone(backend);
            let bridge = bridge.clone();
            let read = move || read(owned_id, backend, volume, &bridge);
            let error = match unless_stalled_blocking(deadline, read) {
                Ok(Some(Ok(surveyed))) => return Some(surveyed),
                Ok(Some(Err(error))) => error.to_string(),
                Ok(None) => format!("no response within {deadline:?}"),
                Err(error) => error.to_string(),
            };
            tracing::warn!(backend = %id, error, "cannot read the volume's checkpoints");
            None
        };
        let backends = in_parallel(backends, survey_one).into_iter().flatten().collect();
        Self { volume, bridge: bridge.clone(), backends }
    }

    pub fn source<'s>(&'s self, surveyed: &'s Surveyed) -> Source<'s> {
        Source { backend: &surveyed.backend, bridge: &self.bridge }
    }

    /// Returns all backends as sources, starting with those that have a name for `head`.
    pub fn sources_of(&self, head: &Head) -> Vec<Source<'_>> {
        let mut backends: Vec<&Surveyed> = self.backends.iter().collect();
        backends.sort_by_key(|surveyed| surveyed.heads.names.iter().all(|(_, id)| *id != head.cid));
        backends.into_iter().map(|surveyed| self.source(surveyed)).collect()
    }

    /// Returns the newest head of each backend, best first, in the order of [`ranked`].
    pub fn heads(&self) -> Vec<Head> {
        ranked(self.backends.iter().filter_map(|surveyed| surveyed.heads.newest.clone()).collect())
    }

    /// Returns whether `history` contains the newest head and record of every backend.
    pub fn is_within(&self, history: &LocalHistory) -> bool {
        self.backends.iter().all(|surveyed| {
            surveyed.heads.newest.iter().all(|head| history.contains(&head.manifest))
                && surveyed.last_record.iter().all(|record| record.is_in(&history.vector))
        })
    }

    /// Returns whether the best head includes every head and last journal record on these backends
    /// that `history` contains. That may be false after a follower was promoted by force.
    pub fn has_adopted(&self, history: &LocalHistory) -> bool {
        let Some(best) = self.heads().into_iter().next() else { return false };
        self.backends.iter().all(|surveyed| {
            let head = surveyed.heads.newest.iter().map(|head| Version::of(&head.manifest));
            head.chain(surveyed.last_record.clone())
                .filter(|version| version.is_in(&history.vector))
                .all(|version| version.is_in(&best.manifest.versions))
        })
    }

    /// Downloads the journal from all backends. A running owner trims it after each checkpoint, so
    /// the heads are read again until they have stayed the same during a download.
    pub fn read_journal(&mut self) -> SurveyedJournal {
        let mut copy = JournalCopy::default();
        let mut failures = Vec::new();
        for surveyed in
            self.backends.iter_mut().filter(|surveyed| surveyed.backend.journal().is_some())
        {
            let source = Source { backend: &surveyed.backend, bridge: &self.bridge };
            let heads = &mut surveyed.heads;
            if let Err(error) = download_journal(&source, self.volume, heads, &mut copy) {
                tracing::warn!(%error, backend = %surveyed.id, "cannot read the journal");
                copy.mark_partial();
                failures.push(JournalFailure { id: surveyed.id.clone(), error });
            }
        }

        SurveyedJournal { copy: Arc::new(copy), failures }
    }

    /// Returns the records of the sessions that own the backends, latest first.
    pub fn owners(&self) -> Vec<OwnerRecord> {
        let read = |surveyed: &Surveyed| {
            let record = OwnerRecord::read(&self.source(surveyed), surveyed.claims.highest()?);
            record.unwrap_or_else(|error| {
                tracing::warn!(%error, backend = %surveyed.id, "cannot read the owner's record");
                None
            })
        };
        let mut owners: Vec<_> = in_parallel(&self.backends, read).into_iter().flatten().collect();
        owners.sort_by_key(|record| std::cmp::Reverse(record.updated));
        owners
    }

    /// Returns the highest claim on each backend that accepts writes.
    fn writable_claims(&self) -> Vec<BackendClaim<'_>> {
        self.backends
            .iter()
            .filter(|surveyed| !surveyed.backend.capabilities().read_only)
            .filter_map(|surveyed| {
                Some(BackendClaim { surveyed, claim: surveyed.claims.highest()? })
            })
            .collect()
    }

    /// Returns whether a claim has an owner record that is not released. A session whose record
    /// cannot be read may not have ended, so its claim counts as unreleased.
    fn is_unreleased(&self, claimed: BackendClaim<'_>) -> bool {
        match OwnerRecord::read(&self.source(claimed.surveyed), claimed.claim) {
            Ok(record) => record.is_some_and(|record| !record.released),
            Err(_) => true,
        }
    }

    /// Acquires the backends from sessions of other volume directories, or returns the owner if one
    /// is still running. After a takeover the heads are final, because the previous owner can no
    /// longer acknowledge anything.
    ///
    /// `own_sessions` were started from this directory. `on_wait` is called with an owner's record
    /// and the timeout, before waiting for that owner to respond.
    pub fn take_ownership(
        &mut self,
        ownership: &Ownership,
        own_sessions: &[String],
        on_wait: &(dyn Fn(&OwnerRecord, Duration) + Sync),
        deadline: Duration,
    ) -> Result<Takeover> {
        let claims = self.writable_claims();
        let owners = in_parallel(&claims, |claimed| {
            let source = self.source(claimed.surveyed);
            ownership.live_owner(
                &source,
                claimed.claim,
                own_sessions,
                &Shutdown::default(),
                on_wait,
            )
        });

        let mut abandoned = Vec::new();
        for (BackendClaim { surveyed, claim }, owner) in claims.into_iter().zip(owners) {
            match owner {
                Ok(Some(owner)) => return Ok(Takeover::Refused(Box::new(owner))),
                Ok(None) => abandoned.push(BackendClaim { surveyed, claim }),
                // The thread that publishes checkpoints there checks again before it claims.
                Err(error) => {
                    tracing::warn!(%error, backend = %surveyed.id, "cannot check the owner");
                }
            }
        }

        for claimed in &abandoned {
            ownership.supersede(claimed.claim);
        }

        // Only a session of another directory that did not release its claim must be fenced.
        abandoned.retain(|claimed| {
            self.is_unreleased(*claimed) && !own_sessions.contains(&claimed.claim.session)
        });
        if abandoned.is_empty() {
            return Ok(Takeover::Unowned);
        }

        let results =
            in_parallel(&abandoned, |claimed| self.claim_and_fence(ownership, claimed.surveyed));
        for (BackendClaim { surveyed, .. }, result) in abandoned.iter().zip(results) {
            match result {
                Err(error @ ReplicationError::Fenced { .. }) => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, backend = %surveyed.id, "cannot claim the backend yet");
                }
                Ok(()) => {}
            }
        }

        *self = Self::run(self.volume, &self.opened(), &self.bridge, deadline);
        Ok(Takeover::Taken)
    }

    /// Like [`Survey::take_ownership`], for a cluster's elected leader. It does not check whether
    /// the previous owner is still running, and fails unless it has fenced every writable backend
    /// in the survey.
    pub fn seize(&mut self, ownership: &Ownership, deadline: Duration) -> Result<()> {
        let mut writable: Vec<_> = self.backends.iter().collect();
        writable.retain(|surveyed| !surveyed.backend.capabilities().read_only);
        let fenced = in_parallel(&writable, |surveyed| self.claim_and_fence(ownership, surveyed));
        fenced.into_iter().collect::<Result<(), _>>()?;

        let backends = self.opened();
        *self =
            Self::run_until_silent(self.volume, &backends, &self.bridge, deadline, Reading::Fenced);
        Ok(())
    }

    /// Claims a backend, then fences the journals of other sessions and removes their claims.
    fn claim_and_fence(&self, ownership: &Ownership, surveyed: &Surveyed) -> Result<()> {
        let source = self.source(surveyed);
        let claims = ownership.claim(&surveyed.id, &source, &surveyed.claims)?;

        let verify = || ownership.verify(&surveyed.id, &source).map(drop);
        let fence = || segments::fence_others(&source, self.volume, None, &verify);
        let (fenced, removed) = side_by_side(fence, || ownership.remove_lower(&source, &claims))?;
        fenced.and(removed)
    }

    /// Returns the survey of some of the backends.
    #[must_use]
    pub fn only(&self, ids: &[BackendId]) -> Self {
        let mut subset = self.clone();
        subset.backends.retain(|surveyed| ids.contains(&surveyed.id));
        subset
    }

    /// Returns the id and the handle of each surveyed backend.
    pub fn opened(&self) -> Vec<(BackendId, Arc<dyn Backend>)> {
        self.backends
            .iter()
            .map(|surveyed| (surveyed.id.clone(), Arc::clone(&surveyed.backend)))
            .collect()
    }

    /// Returns the highest epoch of any claim, or 0.
    pub fn highest_epoch(&self) -> u64 {
        let claims = self.backends.iter().filter_map(|surveyed| surveyed.claims.highest());
        claims.map(|claim| claim.epoch).max().unwrap_or(0)
    }
}

/// The outcome of [`Survey::read_journal`].
pub struct SurveyedJournal {
    pub copy: Arc<JournalCopy>,
    /// The backends whose records may be missing from the copy.
    pub failures: Vec<JournalFailure>,
}

/// A backend whose journal could not be read.
pub struct JournalFailure {
    pub id: BackendId,
    pub error: ReplicationError,
}

/// The outcome of [`Survey::take_ownership`].
pub enum Takeover {
    /// No session of another volume directory had an unreleased claim.
    Unowned,
    /// Another volume directory's session was fenced. It may still have an upload in flight.
    Taken,
    /// Ownership was not taken, because this owner is running.
    Refused(Box<OwnerRecord>),
}

/// Orders heads so that each comes before its ancestors, and diverged ones latest first.
pub(crate) fn ranked(mut heads: Vec<Head>) -> Vec<Head> {
    heads.sort_by_key(|head| (head.manifest.created, head.manifest.sequence, head.cid));
    heads.dedup_by_key(|head| head.cid);
    let mut ordered = Vec::with_capacity(heads.len());
    while !heads.is_empty() {
        // A tip is a head from which no remaining head descends. Take the latest one.
        let is_tip = |head: &Head| {
            let version = Version::of(&head.manifest);
            !heads.iter().any(|other| {
                other.manifest.sequence > version.sequence
                    && version.is_in(&other.manifest.versions)
            })
        };
        let tip = heads.iter().rposition(is_tip);
        debug_assert!(tip.is_some(), "the head with the highest sequence is not a tip");
        ordered.push(heads.remove(tip.unwrap_or(0)));
    }

    ordered
}
