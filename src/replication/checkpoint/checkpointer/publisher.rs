//! Keeps one backend up to date with the newest checkpoint.
//!
//! A backend stores a name for each checkpoint's manifest. The *tip* is the backend's head with the
//! journal records that follow it. Only the session that holds the backend's claim may write there.
//! A session that loses a claim to another is fenced.
//!
//! Nothing is published to a backend until it has been *reconciled*: its identity and its head
//! are checked against what this volume directory last saw there, it is claimed, and a head that
//! the local history does not contain is preserved as a conflict. A backend is reconciled again
//! whenever it returns, and whenever its names are not what this session left. If it may have lost
//! data, it is distrusted.
//!
//! Some backends store second copies of the metadata, and a second name for the head, so that one
//! bad sector does not lose the checkpoint.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::wrap::{Reserve, Wrapped};
use cairnfs_backends::{Backend, BackendSpec, Topic};
use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::{BackendId, Block, Cid, cid};
use cairnfs_metadata::EventKind;
use cairnfs_metadata::checkpoint::Manifest;

use super::file_upload::FileUpload;
use super::peer_state::{Peer, ReachablePeriod, Reconciliation, ReserveUse};
use super::{Checkpointer, inherited_copies};
use crate::alerts::alarms::{AlarmKind, WHOLE_POINT_ALARM};
use crate::checkpoint::transfer::{
    Source, charges_per_write, is_full, is_missing, relist, repair_marker,
    unless_deletion_is_refused, upload, upload_second_copies,
};
use crate::error::{ReplicationError, Result};
use crate::history::{
    BackendNote, Conflict, Head, Heads, Relation, Version, is_second_name, manifest_name,
    manifest_names, manifest_prefix, second_name,
};
use crate::journal::segments::{self, Segment};
use crate::machine::BackendAccess;
use crate::ownership::{Claim, ClaimState, Claims, claim_prefix};

/// Number of manifest names kept on a backend.
const KEPT_NAMES: usize = 8;
/// How many old names are deleted at once on a backend that charges for each request.
const PAID_DELETION_BATCH: usize = 16;
/// The longest wait for a notification, after which the backend is checked for due work.
const IDLE_WAIT: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// If an upload takes this long, the claim is rechecked before the name is written.
const SLOW_UPLOAD: Duration = Duration::from_secs(1);

/// The worker for one backend.
pub(super) struct Publisher<'c> {
    checkpointer: &'c Checkpointer,
    id: &'c BackendId,
    /// The backend's heads, as last read or written.
    heads: Heads,
    /// The names of manifests, as they were listed before the present publication.
    listed: Vec<(String, Cid)>,
    reconciled_at: Option<Instant>,
    claim_checked_at: Instant,
    published_at: Option<Instant>,
    /// Whether the present step may use the backend's *reserve*: space beyond its capacity, for a
    /// checkpoint that garbage collection needs before it can free any.
    uses_reserve: bool,
}

impl<'c> Publisher<'c> {
    pub fn new(checkpointer: &'c Checkpointer, id: &'c BackendId) -> Self {
        Self {
            checkpointer,
            id,
            heads: Heads::default(),
            listed: Vec::new(),
            reconciled_at: None,
            claim_checked_at: Instant::now(),
            published_at: None,
            uses_reserve: false,
        }
    }

    /// Runs until the volume closes or is fenced, or the backend is removed.
    pub fn run(&mut self) {
        let checkpointer = self.checkpointer;
        let id = self.id;
        let registry = &checkpointer.registry;
        while !checkpointer.shutdown.is_triggered() && !checkpointer.is_fenced() {
            if !registry.contains(id) {
                return checkpointer.forget_backend(id);
            }

            let seen_count = *checkpointer.change_count.borrow();
            let result = if let Some((backend, down)) = registry.get_with_cancel(id) {
                self.step(&backend, ReachablePeriod::new(&backend, down))
            } else {
                checkpointer.remote_checks.check_soon(id);
                Ok(false)
            };

            match result {
                // After a step that did some work, the next one follows at once.
                Ok(true) => {}
                Ok(false) => {
                    let has_changed = || *checkpointer.change_count.borrow() != seen_count;
                    if !registry.activity().sleep_unless(has_changed) {
                        checkpointer.wait_for_change(seen_count, IDLE_WAIT);
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, backend = %id, "cannot publish the checkpoint; retrying");
                    if let ReplicationError::Backend(error) = &error
                        && registry.get(id).is_some()
                    {
                        registry.failed(id, error);
                    }

                    checkpointer.update_peer(id, |peer| peer.failed = true);
                    if checkpointer.shutdown.wait(RETRY_PAUSE) {
                        return;
                    }
                }
            }
        }
    }

    /// Does the next piece of work; returns false if there was none.
    fn step(&mut self, backend: &Arc<dyn Backend>, period: ReachablePeriod) -> Result<bool> {
        let checkpointer = self.checkpointer;
        self.uses_reserve = checkpointer.is_using_reserve(self.id);
        let mut backend = Arc::clone(backend);
        if self.uses_reserve {
            backend = Arc::new(Wrapped::new(backend, Reserve));
        }

        let source = Source { backend: &backend, bridge: &checkpointer.bridge };
        let writable = checkpointer.registry.access() == BackendAccess::Write
            && !backend.capabilities().read_only;
        checkpointer.set_working(self.id, true);
        let result = self.perform_due_task(&source, period, writable);
        checkpointer.set_working(self.id, false);
        if let Err(ReplicationError::Fenced { .. }) = &result {
            checkpointer.fence(checkpointer.session.ownership.describe_loss(self.id, &source));
        }

        if self.uses_reserve {
            match &result {
                Err(error) if is_full(error) => self.report_insufficient_reserve(),
                Ok(false) => self.end_use_of_reserve(),
                _ => {}
            }
        }
        result
    }

    fn report_insufficient_reserve(&self) {
        let cause = format!(
            "Backend \"{}\" has no room to record a newer whole state, so it keeps the files that \
             were deleted since its last one",
            self.id
        );
        tracing::warn!("{cause}");
        self.set_reserve_alarm(Some(&cause));
        self.checkpointer.update_peer(self.id, |peer| peer.reserve = ReserveUse::Insufficient);
    }

    fn end_use_of_reserve(&self) {
        self.set_reserve_alarm(None);
        self.checkpointer.update_peer(self.id, |peer| peer.reserve = ReserveUse::Forbidden);
    }

    fn set_reserve_alarm(&self, cause: Option<&str>) {
        let subject = format!("{}{WHOLE_POINT_ALARM}", self.id);
        let events = &self.checkpointer.session.events;
        events.observe(AlarmKind::Capacity, &subject, cause, Duration::ZERO);
    }

    /// Does the first of these that is due: reconcile, check the claim, copy a conflict, publish
    /// the newest checkpoint, or check that the backend still has it. Returns false if none was.
    fn perform_due_task(
        &mut self,
        source: &Source<'_>,
        period: ReachablePeriod,
        writable: bool,
    ) -> Result<bool> {
        let checkpointer = self.checkpointer;
        let id = self.id;
        let session = &checkpointer.session;
        let idle = checkpointer.registry.activity().is_idle();
        let overdue = self.reconciled_at.is_none_or(|time| time.elapsed() >= session.recheck);
        if overdue && idle && checkpointer.is_reconciled(id) {
            // An idle volume skips the periodic reconciliation if the newest name is unchanged.
            // That one listing, at a quarter of the cost, shows a rollback or a newer head.
            let volume = &checkpointer.options.volume;
            let names = source.call(source.backend.names(&manifest_prefix(volume)))?;
            if manifest_names(volume, &names).last() == self.heads.names.last() {
                self.reconciled_at = Some(Instant::now());
                return Ok(true);
            }
        }

        if overdue || !checkpointer.is_reconciled(id) {
            let request_number = checkpointer.peer(id).reconcile_requests;
            self.reconcile(source, writable)?;
            self.reconciled_at = Some(Instant::now());
            self.claim_checked_at = Instant::now();
            checkpointer.update_peer(id, |peer| {
                peer.reconciled = Some(Reconciliation { period, request_number });
                peer.failed = false;
            });
            return Ok(true);
        }

        let is_check_requested = checkpointer.peer(id).wants_claim_check;
        let ownership = &session.ownership;
        let interval =
            if idle && !is_check_requested { ownership.idle_poll() } else { ownership.poll() };
        let is_check_due = writable && self.claim_checked_at.elapsed() >= interval;
        if is_check_due {
            self.check_claim(source)?;
        }

        if is_check_requested {
            checkpointer.update_peer(id, |peer| peer.wants_claim_check = false);
        }

        if is_check_due || !writable {
            return Ok(is_check_due);
        }
        if self.upload_next_conflict(source)? {
            return Ok(true);
        }

        self.update_checkpoint(source)
    }

    /// Publishes the newest checkpoint if the backend lacks it, or else checks from time to time
    /// that it is still there. Returns false if there was nothing to do.
    fn update_checkpoint(&mut self, source: &Source<'_>) -> Result<bool> {
        let checkpointer = self.checkpointer;
        let id = self.id;
        let Some((manifest, cid)) = checkpointer.newest() else { return Ok(false) };
        let held_sequence = checkpointer.sequence_held_by(id);
        if manifest.sequence > held_sequence && !manifest.base.files.is_empty() {
            if self.should_defer_upload(source, held_sequence) {
                return Ok(false);
            }

            let _uploading = checkpointer.update_peer(id, Peer::begin_upload);
            if self.verify_claim_and_head(source)? {
                let bytes = manifest.encode()?.into();
                let sequence = manifest.sequence;
                let trim = checkpointer.trim_for(manifest.sequence);
                self.publish(source, Head { cid, bytes, manifest, journal: None }, held_sequence)?;
                if let Some(trim) = trim
                    && checkpointer.sequence_held_by(id) == sequence
                {
                    unless_deletion_is_refused(checkpointer.trim(id, source, trim))?;
                }
            }
            return Ok(true);
        }

        if manifest.sequence == held_sequence
            && checkpointer.remote_checks.check_for_loss(
                id,
                &checkpointer.registry,
                &checkpointer.bridge,
                &manifest,
                &cid,
                checkpointer.clock.now(),
            )
        {
            checkpointer.state.lock().complete.remove(id);
            return Ok(true);
        }

        Ok(false)
    }

    /// Returns whether to delay a checkpoint that nobody waits for, in order to save fees. A
    /// backend that charges for each write gets at most one such checkpoint per `gather=` period.
    fn should_defer_upload(&self, source: &Source<'_>, held_sequence: u64) -> bool {
        let checkpointer = self.checkpointer;
        let locations = checkpointer.registry.locations();
        let Some(gather) = locations.get(self.id).and_then(|location| location.settings.gather)
        else {
            return false;
        };
        gather > checkpointer.options.delta_interval
            && charges_per_write(source)
            && checkpointer.state.lock().awaited <= held_sequence
            && held_sequence > 0
            && self.published_at.is_some_and(|time| time.elapsed() < gather)
    }

    /// Checks that this session still holds the claim. Also answers any *ping*, with which another
    /// session asks through the backend whether the owner is still running.
    fn check_claim(&mut self, source: &Source<'_>) -> Result<()> {
        let claims = Claims::read(source, &self.checkpointer.options.volume)?;
        if self.confirm_claim(&claims) {
            self.checkpointer.session.ownership.refresh(self.id, source, &claims)?;
        }
        self.claim_checked_at = Instant::now();
        Ok(())
    }

    /// Returns whether the claim is still held and the newest name is the one this session expects.
    /// If not, requests a reconciliation.
    fn verify_claim_and_head(&mut self, source: &Source<'_>) -> Result<bool> {
        let volume = &self.checkpointer.options.volume;
        let (claims, listed) =
            source.names_of_both(&claim_prefix(volume), &manifest_prefix(volume))?;
        let names = manifest_names(volume, &listed);
        if names.last() != self.heads.names.last() {
            self.checkpointer.request_reconcile(self.id);
            return Ok(false);
        }

        self.heads.names = names;
        self.listed = listed;
        Ok(self.confirm_claim(&Claims::parse(volume, claims)))
    }

    /// Returns whether this session holds the claim, and requests a reconciliation if it does not.
    fn confirm_claim(&self, claims: &Claims) -> bool {
        let held = self.checkpointer.session.ownership.state(self.id, claims) == ClaimState::Held;
        if !held {
            self.checkpointer.request_reconcile(self.id);
        }
        held
    }

    /// Claims the backend if it is `writable`, and compares it with what this volume directory last
    /// saw there. Its replicas are distrusted if it may have lost some.
    fn reconcile(&mut self, source: &Source<'_>, writable: bool) -> Result<()> {
        let checkpointer = self.checkpointer;
        let id = self.id;
        let volume = &checkpointer.options.volume;
        let mut note = BackendNote::load(&checkpointer.namespace, id)?;
        // A cluster's leader that has never claimed the backend has only its predecessors' records.
        let is_inherited = note.claim.is_none() && checkpointer.registry.term().get().is_some();
        let claims = checkpointer.session.ownership.claims(id, source)?;
        let distrusted = writable && self.ensure_claim(source, &mut note, &claims)?;

        let journal = self.list_journal(source, writable)?;
        let last_seen = note.head.as_ref().map_or(0, |head| head.sequence);
        let heads = relist(|| Heads::read(source, volume), |heads| heads.highest() >= last_seen)?;
        let tip = match &heads.newest {
            Some(head) => Some(self.read_tip(source, head, &journal)?),
            None => None,
        };
        let diverged =
            self.record_conflicts(source, &Heads { newest: tip.clone(), ..heads.clone() })?;

        let marker = source.backend.id();
        let has_moved = self.update_url(&mut note);
        let reason = if note.marker.is_some() && note.marker != marker {
            Some("its marker has a different id")
        } else if has_moved {
            Some("it is at a new address, and may be an incomplete copy")
        } else if last_seen > heads.highest() {
            Some("its newest checkpoint is older than the one last seen there")
        } else if writable && is_inherited && !diverged && self.has_lost_copies(source, &heads)? {
            Some("it lacks files that an earlier leader has stored there")
        } else {
            diverged.then_some("it was used by a diverged copy of the volume")
        };

        if diverged {
            checkpointer.mark_others_unchecked(id)?;
        }

        if let Some(reason) = reason
            && !distrusted
        {
            self.distrust(reason)?;
        }

        if reason.is_some() || distrusted || heads.names.last() != self.heads.names.last() {
            checkpointer.state.lock().complete.remove(id);
        }

        note.marker = marker;
        note.unchecked = false;
        self.heads = heads;
        self.save_note(note, tip.as_ref())
    }

    /// Makes sure that this session holds the claim, and records that in `note`. Returns whether
    /// the backend's replicas were distrusted on the way.
    fn ensure_claim(
        &self,
        source: &Source<'_>,
        note: &mut BackendNote,
        claims: &Claims,
    ) -> Result<bool> {
        let ownership = &self.checkpointer.session.ownership;
        let distrusted = match ownership.state(self.id, claims) {
            ClaimState::Held => false,
            ClaimState::Missing => self.acquire_claim(source, note, claims)?,
            ClaimState::Lost(claim) => return Err(fenced_by(source, claim)),
        };
        ownership.resume(self.id, source)?;
        note.claim = Some(ownership.session().to_owned());
        Ok(distrusted)
    }

    /// Stores the backend's configured URL in `note`. Returns whether the backend has moved.
    fn update_url(&self, note: &mut BackendNote) -> bool {
        let spec = self.checkpointer.registry.specs().into_iter().find(|spec| spec.id == *self.id);
        let spec = spec.as_ref().map(BackendSpec::without_auth);
        let old_url = std::mem::replace(&mut note.url, spec.as_ref().map(|spec| spec.url.clone()));
        let Some(url) = old_url else { return false };
        let Some(spec) = spec else { return false };
        // Equal URLs are tested first, because `is_same_location` needs a known kind of backend,
        // and a custom backend that a program has supplied has none.
        url != spec.url && !spec.is_same_location(&BackendSpec { id: self.id.clone(), url })
    }

    /// Claims a backend that has no claim of this session, unless its owner is running. Returns
    /// whether its replicas were distrusted, because this volume directory's earlier claim is no
    /// longer the highest.
    fn acquire_claim(
        &self,
        source: &Source<'_>,
        note: &BackendNote,
        claims: &Claims,
    ) -> Result<bool> {
        let checkpointer = self.checkpointer;
        let session = &checkpointer.session;
        let ownership = &session.ownership;
        let own: Vec<String> = note.claim.iter().chain(&session.previous).cloned().collect();
        if let Some(claim) = claims.highest() {
            let owner =
                ownership.live_owner(source, claim, &own, &checkpointer.shutdown, &|_, _| ())?;
            if owner.is_some() {
                return Err(fenced_by(source, claim));
            }
        }

        let is_ours =
            |claim: &Claim| own.contains(&claim.session) || claim.session == ownership.session();
        let is_suspect = note.claim.is_some() && !claims.highest().is_some_and(is_ours);
        if is_suspect {
            // This is stored first, because the new claim hides that another one was the highest.
            self.distrust("it was restored, replaced, or used by another copy of the volume")?;
            checkpointer.mark_others_unchecked(self.id)?;
        }

        ownership.acquire(self.id, source, claims)?;
        Ok(is_suspect)
    }

    /// Returns whether a backend that this leader sees for the first time lacks replicas that an
    /// earlier leader recorded. A backend with the newest checkpoint is no older than the records.
    fn has_lost_copies(&self, source: &Source<'_>, heads: &Heads) -> Result<bool> {
        let Checkpointer { namespace, shutdown, .. } = self.checkpointer;
        let newest = self.checkpointer.newest_sequence();
        Ok(heads.highest() < newest
            && inherited_copies::lacks_recorded_replica(
                namespace, self.id, source, heads, shutdown,
            )?)
    }

    /// Lists the journal's segments. Each session writes its own *stream* of them. A writer also
    /// ends the streams of other sessions, and checks that its own is complete.
    fn list_journal(&self, source: &Source<'_>, writable: bool) -> Result<Vec<Segment>> {
        let checkpointer = self.checkpointer;
        // Only the volume and the stream of this id are used.
        let own = checkpointer.segment_id(0);
        if !writable {
            return segments::list(source, own.volume);
        }
        let verify = || checkpointer.session.ownership.verify(self.id, source).map(drop);
        let fence = || segments::fence_others(source, own.volume, Some(own.stream), &verify);
        checkpointer.streams.audit(self.id, own.stream, fence)
    }

    /// Returns `head` extended by its journal records. A writer skips those that it already has.
    fn read_tip(&self, source: &Source<'_>, head: &Head, journal: &[Segment]) -> Result<Head> {
        let checkpointer = self.checkpointer;
        let stream = head.manifest.writer.stream();
        let sequence = segments::last_record(source, journal, stream)?;
        let last = Version { writer: stream.to_string(), sequence };
        let is_known = if stream == checkpointer.options.writer.stream() {
            sequence <= checkpointer.namespace.journal.journal_position()
        } else {
            checkpointer.registry.access() == BackendAccess::Write
                && last.is_in(&checkpointer.history().vector)
        };
        if sequence == 0 || is_known || last.is_in(&head.manifest.versions) {
            return Ok(head.clone());
        }
        head.with_journal(&head.read_journal(std::slice::from_ref(source))?)
    }

    /// Records diverged heads as conflicts. Returns whether the newest head is a new conflict.
    fn record_conflicts(&self, source: &Source<'_>, heads: &Heads) -> Result<bool> {
        let checkpointer = self.checkpointer;
        let history = checkpointer.history();
        let sources = std::slice::from_ref(source);
        let conflicts = &checkpointer.conflicts;

        // A recovery changes files too. A head that continues the recovered version is still no
        // conflict: it only shows that the original writer has kept running.
        let recovered = checkpointer.session.recovered.as_ref();
        let continues_recovered =
            |head: &Head| recovered.is_some_and(|version| version.is_in(&head.manifest.versions));
        for (name, head) in &heads.conflicts {
            if !history.contains(&head.manifest) && !continues_recovered(head) {
                conflicts.add_named(name, head, sources)?;
            }
        }

        let is_unknown =
            |head: &&Head| !history.contains(&head.manifest) && !conflicts.contain(&head.manifest);
        let unknown = heads.newest.as_ref().filter(is_unknown);
        checkpointer.update_peer(self.id, |peer| peer.has_newer_head = false);
        match unknown {
            Some(head) if !continues_recovered(head) => {
                self.handle_unknown_head(source, head, history.highest())
            }
            _ => Ok(false),
        }
    }

    /// Handles a newest head that the local history, which ends at checkpoint `known`, does not
    /// contain. Returns whether it was recorded as a new conflict.
    fn handle_unknown_head(&self, source: &Source<'_>, head: &Head, known: u64) -> Result<bool> {
        let checkpointer = self.checkpointer;
        let sources = std::slice::from_ref(source);
        let owns = checkpointer.registry.access() == BackendAccess::Write;

        // This session's own writer id is ahead when a running virtual machine was rolled back.
        let is_own = head.manifest.writer.stream() == checkpointer.options.writer.stream();

        // If a cluster's up-to-date stores have all that the head's writer acknowledged, the head
        // adds only unacknowledged changes. It is kept as a *leftover*, which raises no alarm.
        let voting = &checkpointer.registry.voting;
        if !is_own && voting.covers(head.manifest.writer) {
            checkpointer.conflicts.add_leftover(head, sources)?;
            return Ok(false);
        }

        // A head is *ahead* if the next mount would fast-forward to it. With voting stores, that
        // never happens, because a new leader loads only from the up-to-date ones.
        let ahead = is_own
            || (!voting.has_voters()
                && checkpointer.history().relation_to(&head.manifest, &checkpointer.namespace)?
                    == Relation::Ahead);
        if ahead && owns {
            // The tree cannot be replaced under a mount, and any write would now diverge.
            let found = head.manifest.sequence;
            let location = source.backend.location();
            checkpointer.fence(format!(
                "backend \"{}\" has newer changes (checkpoint {found}); unmount and mount again to \
                 fast-forward, or use `cairn recover`",
                self.id
            ));
            return Err(ReplicationError::Behind { known, found, location });
        }

        if ahead {
            checkpointer.update_peer(self.id, |peer| peer.has_newer_head = true);
            return Ok(false);
        }

        // A read-only session does not track every checkpoint of a diverged owner.
        if !owns && self.reconciled_at.is_some() {
            return Ok(false);
        }
        checkpointer.conflicts.add(head, sources)
    }

    /// Durably stops counting the backend's replicas until they have been verified.
    fn distrust(&self, reason: &str) -> Result<()> {
        let checkpointer = self.checkpointer;
        let id = self.id;
        let Some(record) = checkpointer.registry.distrust(id) else { return Ok(()) };
        checkpointer.namespace.set_backend_record(id, Some(&record))?;
        checkpointer.namespace.engine().persist()?;
        let detail = format!("{reason}; its copies do not count until they are verified");
        tracing::warn!(backend = %id, "{detail}");
        checkpointer.session.events.emit_at(EventKind::BackendDegraded, id, id.as_str(), &detail);
        Ok(())
    }

    /// Stores `note`, the local record of the backend's last known state, after updating it with
    /// the newest head and with how much of the local history `tip` contains.
    fn save_note(&self, mut note: BackendNote, tip: Option<&Head>) -> Result<()> {
        let checkpointer = self.checkpointer;
        let newest = self.heads.newest.as_ref().map(|head| head.manifest.as_ref());
        note.head = newest.map(Version::of);
        note.covers = tip.map_or(0, |tip| checkpointer.history().covered_by(&tip.manifest));
        if note != checkpointer.peer(self.id).note && checkpointer.registry.contains(self.id) {
            note.store(&checkpointer.namespace, self.id)?;
            checkpointer.update_peer(self.id, |peer| peer.note = note);
        }
        Ok(())
    }

    /// Copies one conflict that the backend lacks; returns false if it has all of them.
    fn upload_next_conflict(&mut self, source: &Source<'_>) -> Result<bool> {
        let checkpointer = self.checkpointer;
        let is_on_backend = |conflict: &Conflict| {
            self.heads.conflicts.iter().any(|(_, head)| head.cid == conflict.head.cid)
        };
        let Some(conflict) =
            checkpointer.conflicts.list().into_iter().find(|conflict| !is_on_backend(conflict))
        else {
            return Ok(false);
        };

        if conflict.is_complete() {
            for file in conflict.head.manifest.files() {
                let path = conflict.dir.join(Manifest::local_name(file));
                upload(source.bridge, source.backend, &path)?;
            }
        }

        let Conflict { id, head, is_leftover, .. } = conflict;
        source.call(source.backend.put(&Block { cid: head.cid, data: head.bytes.clone() }))?;
        let name = Conflict::name(&checkpointer.options.volume, &id, is_leftover);
        source.call(source.backend.put_name(&name, &head.cid))?;
        self.heads.conflicts.push((name, head));
        Ok(true)
    }

    /// Uploads the files after checkpoint `held_sequence`, then the manifest, then its name.
    fn publish(&mut self, source: &Source<'_>, head: Head, held_sequence: u64) -> Result<()> {
        debug_assert!(
            head.manifest.sequence > held_sequence,
            "publishing a checkpoint that the backend holds"
        );

        let checkpointer = self.checkpointer;
        let id = self.id;
        let backend = source.backend;
        let ownership = &checkpointer.session.ownership;
        let manifest = Arc::clone(&head.manifest);
        // A name that cannot be read is listed with the CID of nothing.
        let newest = self.heads.names.last().copied().unwrap_or((0, cid::of_nothing()));
        let is_on_backend = newest == (manifest.sequence, head.cid);
        let replaces_damaged = newest == (manifest.sequence, cid::of_nothing());
        let (highest, _) = newest;
        if highest >= manifest.sequence && !is_on_backend && !replaces_damaged {
            // A recovery starts from the highest name, so the owner's must be the highest.
            return checkpointer.rewrite_above(highest);
        }

        let start = Instant::now();
        let tracker = checkpointer.registry.tracker(id);
        let _upload = tracker.as_ref().map(|tracker| tracker.upload());

        let is_repair = self.published_at.is_some() && held_sequence == 0;
        let files = FileUpload { manifest: &manifest, held_sequence, is_repair };
        if let Some(unusable) = files.run(&checkpointer.options.dir, source)? {
            return checkpointer.replace_unusable(unusable, &manifest);
        }
        failpoint::reach("checkpoint.upload.files");

        source.call(backend.put(&Block { cid: head.cid, data: head.bytes.clone() }))?;
        failpoint::reach("checkpoint.upload.manifest");
        self.add_second_copies(source, &head, held_sequence)?;

        let name = self.name_of(manifest.sequence);
        if !self.is_listed(&name, &head.cid) {
            if start.elapsed() >= SLOW_UPLOAD && !self.verify_claim_and_head(source)? {
                return Ok(());
            }
            source.call(backend.put_name(&name, &head.cid))?;
            failpoint::reach("checkpoint.upload.named");
            // If the claim still holds after the name is written, any later owner will see it.
            ownership.verify(id, source)?;
            self.heads.names.retain(|(sequence, _)| *sequence != manifest.sequence);
            self.heads.names.push((manifest.sequence, head.cid));
        }

        // The claim has just been confirmed, so no two writers store conflicting second names.
        let second = second_name(&manifest.volume, manifest.sequence, &head.cid);
        if backend.second_copies().is_some() && !self.is_listed(&second, &head.cid) {
            source.call(backend.put_name(&second, &head.cid))?;
        }

        self.record_published(head)?;
        let trimmed = self.delete_old_names(source, &manifest, &second);
        // A success is noted once the journal has been trimmed too.
        if trimmed.is_err() {
            checkpointer.registry.maintenance_failures.note(id, Topic::Trimming, &trimmed);
        }
        unless_deletion_is_refused(trimmed)
    }

    /// Records that the backend holds the checkpoint `head` completely.
    fn record_published(&mut self, head: Head) -> Result<()> {
        let checkpointer = self.checkpointer;
        let sequence = head.manifest.sequence;
        self.heads.newest = Some(head);
        self.published_at = Some(Instant::now());
        self.save_note(checkpointer.peer(self.id).note, self.heads.newest.as_ref())?;

        checkpointer.state.lock().complete.insert(self.id.clone(), sequence);
        checkpointer.update_peer(self.id, Peer::note_published);
        if self.uses_reserve || checkpointer.peer(self.id).reserve == ReserveUse::Insufficient {
            self.end_use_of_reserve();
        }
        Ok(())
    }

    fn is_listed(&self, name: &str, manifest: &Cid) -> bool {
        self.listed.iter().any(|(listed, id)| listed == name && id == manifest)
    }

    /// Stores second copies of the manifest and of the files after checkpoint `held_sequence`, if
    /// there is space. Uploading a whole checkpoint also repairs the backend's marker (its id).
    fn add_second_copies(
        &self,
        source: &Source<'_>,
        head: &Head,
        held_sequence: u64,
    ) -> Result<()> {
        if self.uses_reserve {
            return Ok(());
        }
        let dir = &self.checkpointer.options.dir;
        let files = head.manifest.files().filter(|file| file.sequence > held_sequence);
        let paths: Vec<_> = files.map(|file| dir.join(Manifest::local_name(file))).collect();
        let manifest = Block { cid: head.cid, data: head.bytes.clone() };
        if held_sequence == 0 {
            repair_marker(source)?;
        }

        match upload_second_copies(source, &paths, manifest) {
            // The next read-back adds what is missing.
            Err(error) if is_missing(&error) || is_full(&error) => {
                tracing::debug!(%error, backend = %self.id, "the checkpoint has no second copy");
                Ok(())
            }
            added => added,
        }
    }

    /// Removes old manifest names, and conflicts that `published` has resolved or superseded. Of
    /// the second names, only `second` stays.
    fn delete_old_names(
        &mut self,
        source: &Source<'_>,
        published: &Manifest,
        second: &str,
    ) -> Result<()> {
        for (name, _) in &self.listed {
            if name != second && is_second_name(&published.volume, name) {
                source.call(source.backend.delete_name(name))?;
            }
        }

        let batch = if charges_per_write(source) { PAID_DELETION_BATCH } else { 1 };
        while self.heads.names.len() >= KEPT_NAMES + batch {
            let old: Vec<(u64, Cid)> = self.heads.names.drain(..batch).collect();
            let old: Vec<String> =
                old.iter().map(|(sequence, _)| self.name_of(*sequence)).collect();
            let deletions = old.iter().map(|name| source.backend.delete_name(name));
            source.call(futures_util::future::try_join_all(deletions))?;
            failpoint::reach("checkpoint.upload.trimmed");
        }

        let current = self.checkpointer.conflicts.list();
        for (name, head) in self.heads.conflicts.clone() {
            let superseded = current.iter().all(|conflict| conflict.head.cid != head.cid)
                && self.heads.conflicts.iter().any(|(_, other)| {
                    other.cid != head.cid
                        && Version::of(&head.manifest).is_in(&other.manifest.versions)
                });
            if superseded || Version::of(&head.manifest).is_in(&published.versions) {
                source.call(source.backend.delete_name(&name))?;
                self.heads.conflicts.retain(|(known, _)| *known != name);
            }
        }

        Ok(())
    }

    fn name_of(&self, sequence: u64) -> String {
        manifest_name(&self.checkpointer.options.volume, sequence)
    }
}

fn fenced_by(source: &Source<'_>, claim: &Claim) -> ReplicationError {
    ReplicationError::Fenced { location: source.backend.location(), epoch: claim.epoch }
}
