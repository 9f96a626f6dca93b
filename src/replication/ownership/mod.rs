//! Enforces a single writer per volume through ownership claims and fencing.
//!
//! A session's claim points to an *owner record*, which describes the session. Claims are ordered
//! by their epoch. A session is fenced, and must stop writing, once another has a higher claim.
//!
//! A session owns a backend while it has the highest claim there. It acquires a backend by writing
//! a higher claim and listing the claims again, so if two sessions race, at least one sees the
//! other. The owner checks its claim after it publishes a manifest and before it deletes anything.
//! A new owner reads the heads after it claims. Therefore either the new owner sees the old owner's
//! manifest, or the old owner finds that it is fenced.
//!
//! Safety depends on this protocol alone. Liveness checks only decide whether to acquire a backend
//! without an explicit takeover. An owner on another host is checked with a ping, which it answers
//! by rewriting its record when it next polls its claim.
//!
//! Methods that access a backend take its `id`, and a [`Source`] through which they call it.

mod claims;
mod record;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use uuid::Uuid;

pub(super) use self::claims::prefix as claim_prefix;
pub(crate) use self::claims::{Claim, Claims};
use self::claims::{claim_name, ping_name};
use self::record::Beacon;
pub use self::record::{Host, OwnerRecord};
use cairnfs_backends::{BackendError, ErrorKind};
use cairnfs_base::runtime::Shutdown;
use cairnfs_base::types::{BackendId, Block, Cid, Timestamp, VolumeId, cid};

use super::checkpoint::transfer::{Source, relist};
use super::error::{ReplicationError, Result};

/// The longest interval at which an idle owner checks its claims and answers pings.
const MAX_POLL: Duration = Duration::from_mins(3);
/// The longest such interval while the volume is in use.
const ACTIVE_POLL: Duration = Duration::from_secs(20);
/// Added to the poll intervals when waiting for the response to a ping.
const PING_SLACK: Duration = Duration::from_secs(3);
/// The interval between listings while waiting for that response.
const PING_POLL: Duration = Duration::from_millis(500);

/// Returns the value of a claim that has no record: the CID of a block that is never stored.
fn placeholder_record(session: &str) -> Cid {
    cid::of_raw(session.as_bytes())
}

/// The details that a session publishes in its owner record.
pub struct Description {
    pub host: Host,
    /// The path of the volume's directory on that host.
    pub folder: String,
    /// Returns the settings that a recovery should restore.
    pub settings: Box<dyn Fn() -> serde_json::Value + Send + Sync>,
}

/// Whether a session owns a backend.
#[derive(Debug, PartialEq, Eq)]
pub enum ClaimState<'c> {
    /// This session has the highest claim.
    Held,
    /// Not claimed yet, or the claim has vanished without a higher one taking its place.
    Missing,
    /// Another session took the backend from this one.
    Lost(&'c Claim),
}

/// This session's claim on one backend, as it was last written.
#[derive(Clone)]
struct HeldClaim {
    epoch: u64,
    /// The value of the claim, which no other session's claim has.
    record: Cid,
    /// The settings in the owner record, kept to detect when they change.
    settings: serde_json::Value,
    is_released: bool,
}

/// The status of a claim, which its owner record publishes to other sessions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClaimStatus {
    /// The owner is using the backend.
    Active,
    /// The owner has finished with the backend, so the next one need not wait for a ping.
    Released,
}

/// The claims of one writer session.
pub struct Ownership {
    volume: VolumeId,
    /// The random ID of this session.
    session: String,
    /// If `None`, the session publishes no record, and others never wait for it.
    description: Option<Description>,
    /// The longest interval between two checks of a claim.
    max_poll_interval: Duration,
    /// Whether backends are acquired even from a running owner.
    take_over: bool,
    /// The epoch of an elected leader, which it uses for every claim.
    elected: Option<u64>,
    /// Shows other sessions on this host that this one is running.
    beacon: Mutex<Option<Beacon>>,
    /// The claim that this session last wrote on each backend.
    held: Mutex<HashMap<BackendId, HeldClaim>>,
    /// Orders the writes of each backend's record, so that older settings never replace newer ones.
    publishing: Mutex<HashMap<BackendId, Arc<Mutex<()>>>>,
    /// Sessions that were found dead or were taken over. They are not pinged again.
    superseded: Mutex<HashSet<String>>,
}

impl Ownership {
    /// Creates a session that publishes no owner record.
    pub(crate) fn anonymous(volume: VolumeId) -> Self {
        Self {
            volume,
            session: Uuid::new_v4().simple().to_string(),
            description: None,
            max_poll_interval: MAX_POLL,
            take_over: false,
            elected: None,
            beacon: Mutex::default(),
            held: Mutex::default(),
            publishing: Mutex::default(),
            superseded: Mutex::default(),
        }
    }

    /// Creates a session that checks its claims at least every `poll`. With `take_over`, it also
    /// acquires backends from live owners.
    pub fn new(
        volume: VolumeId,
        description: Description,
        poll: Duration,
        take_over: bool,
    ) -> std::io::Result<Self> {
        let anonymous = Self::anonymous(volume);
        let beacon = Mutex::new(Some(Beacon::bind(&anonymous.session)?));
        let description = Some(description);
        let max_poll_interval = poll.min(MAX_POLL);
        Ok(Self { description, max_poll_interval, take_over, beacon, ..anonymous })
    }

    /// Makes this the session of the cluster leader that was elected at `epoch`, if one is given.
    /// Such a session replaces the claims of lower epochs only.
    #[must_use]
    pub fn elected(self, epoch: Option<u64>) -> Self {
        Self { elected: epoch, ..self }
    }

    pub(crate) fn session(&self) -> &str {
        &self.session
    }

    /// Returns the interval between claim checks while the volume is in use.
    pub fn poll(&self) -> Duration {
        self.max_poll_interval.min(ACTIVE_POLL)
    }

    /// Returns the longest interval between claim checks, which the owner record promises to
    /// others.
    pub(crate) fn idle_poll(&self) -> Duration {
        self.max_poll_interval
    }

    /// Closes the liveness socket, so that other sessions on this host see this one as ended.
    pub fn retire(&self) {
        self.beacon.lock().take();
    }

    /// Notes that the session of `claim` has ended or was taken over.
    pub(crate) fn supersede(&self, claim: &Claim) {
        self.superseded.lock().insert(claim.session.clone());
    }

    /// Returns whether this session owns backend `id`, according to its listed `claims`.
    pub fn state<'c>(&self, id: &BackendId, claims: &'c Claims) -> ClaimState<'c> {
        let Some(epoch) = self.held_epoch(id) else {
            return ClaimState::Missing;
        };
        match claims.highest() {
            Some(claim) if claim.session == self.session => ClaimState::Held,
            Some(claim) if (claim.epoch, &claim.session) > (epoch, &self.session) => {
                ClaimState::Lost(claim)
            }
            _ => ClaimState::Missing,
        }
    }

    /// Lists the claims. A claim of this session is only reported missing after several listings.
    pub(crate) fn claims(&self, id: &BackendId, source: &Source<'_>) -> Result<Claims> {
        relist(|| Claims::read(source, &self.volume), |claims| self.is_plausible(id, claims))
    }

    /// Returns false for a listing that lacks this session's claim, or has it under another name
    /// because the listing was corrupted in transit.
    fn is_plausible(&self, id: &BackendId, claims: &Claims) -> bool {
        let Some(record) = self.held.lock().get(id).map(|held| held.record) else { return true };
        match self.state(id, claims) {
            ClaimState::Held => true,
            ClaimState::Missing => false,
            ClaimState::Lost(claim) => claim.record != record,
        }
    }

    /// Lists the claims, and fails unless this session owns the backend.
    pub fn verify(&self, id: &BackendId, source: &Source<'_>) -> Result<Claims> {
        self.require_held(id, source, self.claims(id, source)?)
    }

    /// Returns the epoch of this session's claim on a backend, if it has written one.
    fn held_epoch(&self, id: &BackendId) -> Option<u64> {
        self.held.lock().get(id).map(|held| held.epoch)
    }

    /// Returns `claims` if this session has the highest one. Fails with `Fenced` if it has lost the
    /// backend.
    fn require_held(&self, id: &BackendId, source: &Source<'_>, claims: Claims) -> Result<Claims> {
        let location = source.backend.location();
        match self.state(id, &claims) {
            ClaimState::Held => Ok(claims),
            ClaimState::Lost(claim) => {
                Err(ReplicationError::Fenced { location, epoch: claim.epoch })
            }
            ClaimState::Missing => {
                let text = format!("{location} does not have this session's claim");
                Err(BackendError::new(ErrorKind::NotFound, text).into())
            }
        }
    }

    /// Returns a message that names the session that took a backend from this one.
    pub(crate) fn describe_loss(&self, id: &BackendId, source: &Source<'_>) -> String {
        let record = Claims::read(source, &self.volume).and_then(|claims| match claims.highest() {
            Some(claim) => OwnerRecord::read(source, claim),
            None => Ok(None),
        });
        match record {
            Ok(Some(owner)) => format!("a mount on {owner} has taken over backend \"{id}\""),
            Ok(None) | Err(_) => format!("another mount has taken over backend \"{id}\""),
        }
    }

    /// Returns whether this session owns the backend, without claiming it.
    pub fn holds(&self, id: &BackendId, source: &Source<'_>) -> Result<bool> {
        Ok(self.state(id, &self.claims(id, source)?) == ClaimState::Held)
    }

    /// Claims a backend like [`Self::claim`], and then removes the lower claims.
    pub fn acquire(&self, id: &BackendId, source: &Source<'_>, listed: &Claims) -> Result<()> {
        let claims = self.claim(id, source, listed)?;
        self.remove_lower(source, &claims)
    }

    /// Writes this session's claim on a backend, whose `listed` claims the caller has just read.
    /// Returns the claims that the backend has afterwards.
    ///
    /// # Errors
    /// Returns `Fenced` if another session has a higher claim, as after a race that it won.
    ///
    /// If this is the session's first claim there, and the higher one is marked as released, its
    /// owner has finished and `listed` must have been incomplete. This session then forgets its own
    /// claim and returns a transient error, so that the caller can start over.
    pub fn claim(&self, id: &BackendId, source: &Source<'_>, listed: &Claims) -> Result<Claims> {
        // A vanished claim is renewed at its old epoch, so that it cannot undo a takeover.
        let previous_epoch = self.held_epoch(id);

        // An elected leader must not displace a leader of the same or a later election.
        if let Some(epoch) = self.elected
            && let Some(claim) = listed.highest()
            && claim.epoch >= epoch
            && claim.session != self.session
        {
            let location = source.backend.location();
            return Err(ReplicationError::Fenced { location, epoch: claim.epoch });
        }

        let next_epoch = listed.highest().map_or(0, |claim| claim.epoch).saturating_add(1);
        let epoch = previous_epoch.or(self.elected).unwrap_or(next_epoch);
        self.publish(id, source, epoch, ClaimStatus::Active)?;
        for claim in &listed.all {
            self.supersede(claim);
        }

        // Listing again shows a session that has claimed the backend at the same time.
        let claims = self.claims(id, source)?;
        if previous_epoch.is_none()
            && let ClaimState::Lost(winner) = self.state(id, &claims)
            && matches!(OwnerRecord::read(source, winner), Ok(Some(owner)) if owner.released)
        {
            self.held.lock().remove(id);
            let text = format!("{} listed its claims inconsistently", source.backend.location());
            return Err(BackendError::new(ErrorKind::NotFound, text).into());
        }
        self.require_held(id, source, claims)
    }

    /// Removes all of `claims` but the highest, which is this session's.
    pub(crate) fn remove_lower(&self, source: &Source<'_>, claims: &Claims) -> Result<()> {
        for old in claims.all.iter().rev().skip(1) {
            let name = claim_name(&self.volume, old.epoch, &old.session);
            source.discard_name(&name)?;
        }
        Ok(())
    }

    /// Rewrites the record of a held backend if it was pinged or the settings changed.
    pub fn refresh(&self, id: &BackendId, source: &Source<'_>, claims: &Claims) -> Result<()> {
        let Some(held) = self.held.lock().get(id).cloned() else { return Ok(()) };
        if claims.pings.is_empty() && held.settings == self.settings() {
            return Ok(());
        }
        self.publish(id, source, held.epoch, ClaimStatus::Active)?;
        for ping in &claims.pings {
            source.discard_name(ping)?;
        }
        Ok(())
    }

    /// Rewrites the record of a held backend if the settings changed.
    pub fn publish_settings(&self, id: &BackendId, source: &Source<'_>) -> Result<()> {
        let published = self.held.lock().get(id).map(|held| held.settings.clone());
        if published.is_none_or(|published| published == self.settings()) {
            return Ok(());
        }
        let claims = self.verify(id, source)?;
        self.refresh(id, source, &claims)
    }

    /// Marks the claim as released, so that the next owner need not wait for a ping.
    pub fn release(&self, id: &BackendId, source: &Source<'_>) -> Result<()> {
        if self.description.is_none() {
            return Ok(());
        }

        let Some(epoch) = self.held_epoch(id) else { return Ok(()) };
        self.publish(id, source, epoch, ClaimStatus::Released)
    }

    /// Withdraws the release of a claim that is still held, as on an ejected disk that has
    /// returned.
    pub fn resume(&self, id: &BackendId, source: &Source<'_>) -> Result<()> {
        let released_epoch =
            self.held.lock().get(id).filter(|held| held.is_released).map(|held| held.epoch);
        let Some(epoch) = released_epoch else { return Ok(()) };
        self.publish(id, source, epoch, ClaimStatus::Active)
    }

    fn settings(&self) -> serde_json::Value {
        self.description.as_ref().map(|description| (description.settings)()).unwrap_or_default()
    }

    /// Writes this session's owner record, and then its claim at `epoch`.
    fn publish(
        &self,
        id: &BackendId,
        source: &Source<'_>,
        epoch: u64,
        status: ClaimStatus,
    ) -> Result<()> {
        let is_released = status == ClaimStatus::Released;
        let lock = Arc::clone(self.publishing.lock().entry(id.clone()).or_default());
        let _publishing = lock.lock();
        let settings = self.settings();
        let value = self.write_record(source, &settings, status)?;

        let name = claim_name(&self.volume, epoch, &self.session);
        source.call(source.backend.put_name(&name, &value))?;
        let claim = HeldClaim { epoch, record: value, settings, is_released };
        self.held.lock().insert(id.clone(), claim);
        Ok(())
    }

    /// Stores this session's owner record, and returns the value for its claim. That is a
    /// placeholder if the session publishes no record, or if the backend is full.
    fn write_record(
        &self,
        source: &Source<'_>,
        settings: &serde_json::Value,
        status: ClaimStatus,
    ) -> Result<Cid> {
        let Some(description) = &self.description else {
            return Ok(placeholder_record(&self.session));
        };
        let record = OwnerRecord {
            host: description.host.clone(),
            pid: std::process::id(),
            folder: description.folder.clone(),
            updated: Timestamp::from_system(SystemTime::now()),
            poll_ms: self.max_poll_interval.as_millis() as u64,
            released: status == ClaimStatus::Released,
            settings: settings.clone(),
        };

        let block = Block::raw(serde_json::to_vec(&record).map_err(std::io::Error::other)?.into());
        match source.call(source.backend.put(&block)) {
            Ok(()) => Ok(block.cid),
            // A full backend must stay claimable, because only its owner may delete from it.
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::Full => {
                Ok(placeholder_record(&self.session))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the record of the session that made `claim`, if it is known to be running and this
    /// session may not take over from it. An owner on another host is pinged through the backend.
    ///
    /// `own_sessions` are the IDs of the sessions that were started from this volume directory.
    /// `on_wait` is called before a ping, with the owner's record and the timeout.
    pub(crate) fn live_owner(
        &self,
        source: &Source<'_>,
        claim: &Claim,
        own_sessions: &[String],
        shutdown: &Shutdown,
        on_wait: &dyn Fn(&OwnerRecord, Duration),
    ) -> Result<Option<OwnerRecord>> {
        if self.take_over
            || claim.session == self.session
            || self.superseded.lock().contains(&claim.session)
        {
            return Ok(None);
        }

        let Some(mut record) = OwnerRecord::read(source, claim)?.filter(|record| !record.released)
        else {
            return Ok(None);
        };

        let description = self.description.as_ref();
        let host = description.map_or_else(Host::current, |description| description.host.clone());
        if let Some(running) = host.sees_running(&record.host, &claim.session) {
            record.updated = Timestamp::from_system(SystemTime::now());
            return Ok(running.then_some(record));
        }

        // This session holds the lock of its folder, so an earlier session from that folder has
        // ended.
        let same_folder =
            description.is_some_and(|description| description.folder == record.folder);
        if same_folder && own_sessions.contains(&claim.session) {
            return Ok(None);
        }

        // Allow for two polls by the owner, in case the first fails. A failed poll is retried soon,
        // so the second interval is the short one.
        let poll = Duration::from_millis(record.poll_ms).min(MAX_POLL);
        let timeout = poll + poll.min(ACTIVE_POLL) + PING_SLACK;
        on_wait(&record, timeout);

        let ping = ping_name(&self.volume, &self.session);
        source.call(source.backend.put_name(&ping, &placeholder_record(&self.session)))?;
        let response = self.await_response(source, claim, timeout, shutdown);
        source.discard_name(&ping)?;
        response
    }

    /// Waits for the highest claim to change, which is how an owner responds to a ping.
    fn await_response(
        &self,
        source: &Source<'_>,
        pinged: &Claim,
        timeout: Duration,
        shutdown: &Shutdown,
    ) -> Result<Option<OwnerRecord>> {
        let start = Instant::now();
        while start.elapsed() < timeout {
            if shutdown.wait(PING_POLL) {
                return Err(ReplicationError::ShuttingDown);
            }
            let claims = Claims::read(source, &self.volume)?;
            if let Some(claim) = claims.highest().filter(|claim| *claim != pinged) {
                return Ok(OwnerRecord::read(source, claim)?.filter(|record| !record.released));
            }
        }

        Ok(None)
    }
}

#[cfg(test)]
mod tests;
