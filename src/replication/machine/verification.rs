//! Selects the replicas to verify.
//!
//! A replica is due if it was only acknowledged by its backend, if its backend was unreachable for
//! too long, or if its last verification is older than the scrub period. Such replicas are queued
//! after an upload, and by the sweep. On a backend with a scrub budget, the sweep queues only the
//! oldest of those that are due because of their age.
//!
//! The queue is bounded. If it overflows, a search of the content records later finds the replicas
//! that were dropped. A daily random sample of each location without a budget detects widespread
//! damage early.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairnfs_backends::Scrub;
use cairnfs_base::types::{BackendId, Cid, Timestamp, cid};
use cairnfs_metadata::{ContentRecord, CopyRecord, CopyState, MetadataError, VerifyMethod};

use super::planning::locations::{Candidate, Locations, Standing};
use super::planning::planner::{Moment, is_aged};
use super::queue::verifications::MAX_QUEUED;
use super::state::Machine;
use super::time::{apart, plus, since};
use super::unread::{ScrubLag, UnreadReplicas, needs_reading};

/// Contents per page of the search for replicas that did not fit in the queue.
const SEARCH_PAGE_LEN: usize = 256;

/// Up to this many pins, [`Machine::scrub_lags`] reads the present records.
const MAX_PINS_READ_ON_DEMAND: usize = 2000;

/// Interval between samples of a location.
const SAMPLE_INTERVAL: Duration = Duration::from_hours(24);
/// Delay from startup to the first sample.
const FIRST_SAMPLE_DELAY: Duration = Duration::from_hours(1);
/// Contents per page when collecting a sample.
const SAMPLE_PAGE_LEN: usize = 256;
/// Maximum pages read for one half of a sample.
const MAX_SAMPLE_PAGES: usize = 16;

/// Returns whether a replica must be checked even if the budget does not allow reading it: nothing
/// but its upload says that it exists, or it has stopped counting.
fn needs_presence_check(copy: &CopyRecord, location: &Candidate) -> bool {
    let is_unchecked = copy.state == CopyState::Claimed && copy.method != VerifyMethod::Audit;
    is_unchecked || copy.at < location.trusted_since
}

/// Returns the locations whose replica of the content is due for verification.
pub(crate) fn due<'r>(
    record: &'r ContentRecord,
    moment: &'r Moment<'_>,
    period: Duration,
) -> impl Iterator<Item = &'r BackendId> {
    record.copies.iter().filter_map(move |copy| {
        let (index, standing) = moment.places.standing(copy)?;
        let location = &moment.places.all[index];
        let is_due = match standing {
            Standing::Good | Standing::Stale => match location.settings.scrub {
                Scrub::Full => needs_reading(copy, location, moment.now, period),
                Scrub::Audit => needs_presence_check(copy, location),
            },
            Standing::Uncounted | Standing::Bad | Standing::Released => false,
        };
        (location.readable && is_due).then_some(&copy.backend)
    })
}

impl Machine {
    /// Returns whether the scrub should read a replica, budget permitting.
    pub(crate) fn needs_reading(&self, copy: &CopyRecord) -> bool {
        let period = self.options().scrub_period;
        let is_due = |location| needs_reading(copy, location, self.clock.now(), period);
        self.locations().get(&copy.backend).is_some_and(is_due)
    }

    /// Returns whether a replica that the budget leaves unread must at least be found present.
    pub(crate) fn needs_presence_check(&self, copy: &CopyRecord) -> bool {
        self.locations()
            .get(&copy.backend)
            .is_some_and(|location| needs_presence_check(copy, location))
    }

    /// Returns whether a replica has stopped counting until it is checked.
    pub(crate) fn is_stale(&self, copy: &CopyRecord) -> bool {
        matches!(self.locations().standing(copy), Some((_, Standing::Stale)))
    }

    /// Returns whether a replica of `root` was last checked too long ago for a new write of that
    /// content to rely on it.
    pub fn needs_audit(&self, root: &Cid, copy: &CopyRecord) -> bool {
        is_aged(copy, self.options().dedup_proof, self.clock.now())
            && !self.was_audited(root, &copy.backend)
    }

    pub(super) fn was_audited(&self, root: &Cid, id: &BackendId) -> bool {
        let audited_at = self.recent_audits.lock().get(root, id);
        audited_at.is_some_and(|time| apart(time, self.clock.now()) <= self.options().dedup_proof)
    }

    /// Returns how far the scrub of each backend is behind. For a large volume, that is as of the
    /// last sweep.
    pub fn scrub_lags(&self) -> Result<BTreeMap<BackendId, ScrubLag>, MetadataError> {
        if self.namespace.stats().pins <= MAX_PINS_READ_ON_DEMAND as u64 {
            // Rows that only history needs are no pins, so there may be more rows.
            let page = self.namespace.contents_page(None, 2 * MAX_PINS_READ_ON_DEMAND)?;
            if page.len() < 2 * MAX_PINS_READ_ON_DEMAND {
                let mut unread = UnreadReplicas::default();
                unread.add(&page, &self.moment(&self.locations()), Duration::MAX);
                return Ok(unread.lags);
            }
        }
        Ok(self.scrub_lags.lock().clone())
    }

    /// Returns the result of the last sweep, but only once.
    pub(crate) fn take_new_scrub_lags(&self) -> Option<BTreeMap<BackendId, ScrubLag>> {
        self.has_new_scrub_lags
            .swap(false, Ordering::AcqRel)
            .then(|| self.scrub_lags.lock().clone())
    }

    /// Queues the replicas that a finished sweep has selected, and keeps its other findings.
    pub(super) fn queue_unread(&self, mut unread: UnreadReplicas) {
        let mut verifications = self.verifications.lock();
        unread.take_selected().for_each(|(id, root)| verifications.add(&id, &root));
        drop(verifications);

        *self.scrub_lags.lock() = unread.lags;
        self.has_new_scrub_lags.store(true, Ordering::Release);
    }

    /// Takes up to `limit` replicas from the verification queue.
    #[must_use]
    pub fn take_verifications(&self, limit: usize) -> Vec<(BackendId, Cid)> {
        self.verifications.lock().take(limit)
    }

    /// Searches one page for replicas that did not fit in the queue, once it has space. Returns
    /// true if the search continues. It keeps a cursor, because a full pass per refill would be
    /// quadratic.
    pub(super) fn search_verifications(&self) -> Result<bool, MetadataError> {
        let after = {
            let verifications = &mut *self.verifications.lock();
            // A search starts when a queue that overflowed has drained, and pauses while it is half
            // full.
            if !verifications.searching && verifications.due.is_empty() {
                verifications.searching = std::mem::take(&mut verifications.overflowed);
            }
            if !verifications.searching || verifications.due.len() >= MAX_QUEUED / 2 {
                return Ok(false);
            }
            verifications.after
        };

        let page = self.namespace.contents_page(after.as_ref(), SEARCH_PAGE_LEN)?;
        let locations = self.locations();
        for (root, record) in page.iter().filter(|(_, record)| record.refs > 0) {
            self.queue_verifications(root, record, &locations);
        }

        let mut verifications = self.verifications.lock();
        verifications.after = page.last().map(|(root, _)| *root);
        verifications.searching = verifications.after.is_some();
        Ok(verifications.searching)
    }

    /// Returns unprocessed replicas to the front of the queue.
    pub fn put_back_verifications(&self, copies: Vec<(BackendId, Cid)>) {
        let mut verifications = self.verifications.lock();
        for (id, root) in copies.into_iter().rev() {
            verifications.put_back(id, root);
        }
    }

    /// Requeues, at the back, replicas that could not be read.
    pub fn retry_verification<'r>(&self, id: &BackendId, roots: impl IntoIterator<Item = &'r Cid>) {
        let mut verifications = self.verifications.lock();
        for root in roots {
            verifications.add(id, root);
        }
    }

    /// Returns the number of replicas queued for verification. More may be due.
    #[must_use]
    pub fn queued_verifications(&self) -> usize {
        self.verifications.lock().due.len()
    }

    /// Queues the replicas of a content that are due for verification.
    pub(super) fn queue_verifications(
        &self,
        root: &Cid,
        record: &ContentRecord,
        locations: &Locations,
    ) {
        let moment = self.moment(locations);
        let mut verifications = self.verifications.lock();
        for id in due(record, &moment, self.options().scrub_period) {
            verifications.add(id, root);
        }
    }

    /// Queues the daily samples that are due. Half of a location's sample is single-block contents
    /// and half is larger ones. Each half starts at a random CID, which is unbiased because CIDs
    /// are hashes.
    pub(super) fn sample(&self, now: Timestamp) -> Result<(), MetadataError> {
        if self.options().sample_contents == 0 || !self.samples.lock().is_check_due(now) {
            return Ok(());
        }

        let locations = self.locations();
        for id in self.take_due_samples(&locations, now) {
            let limit = self.options().sample_contents.div_ceil(2);
            // A single-block content has the raw codec, and a larger one DAG-PB.
            for codec in [cid::RAW, cid::DAG_PB] {
                let mut random_digest = [0; 32];
                self.random.lock().fill(&mut random_digest);
                self.sample_from(&id, &cid::v1(codec, &random_digest), limit, &locations)?;
            }
        }

        Ok(())
    }

    /// Returns the readable locations whose sample is due, and schedules their next one.
    fn take_due_samples(&self, locations: &Locations, now: Timestamp) -> Vec<BackendId> {
        let mut samples = self.samples.lock();
        samples.next.retain(|id, _| locations.get(id).is_some());

        let mut due = Vec::new();
        let is_sampled =
            |location: &&Candidate| location.readable && location.settings.scrub == Scrub::Full;
        for location in locations.all.iter().filter(is_sampled) {
            let next = samples
                .next
                .entry(location.id.clone())
                .or_insert_with(|| plus(now, FIRST_SAMPLE_DELAY));
            // A clock that was set back must not postpone the sample.
            if *next <= now || since(now, *next) > SAMPLE_INTERVAL {
                *next = plus(now, SAMPLE_INTERVAL);
                due.push(location.id.clone());
            }
        }
        due
    }

    /// Queues up to `limit` good replicas on `id` that follow the CID `from` and have its codec.
    fn sample_from(
        &self,
        id: &BackendId,
        from: &Cid,
        limit: usize,
        locations: &Locations,
    ) -> Result<(), MetadataError> {
        let mut after = Some(*from);
        let mut found = 0;
        for _ in 0..MAX_SAMPLE_PAGES {
            let page = self.namespace.contents_page(after.as_ref(), SAMPLE_PAGE_LEN)?;
            let mut verifications = self.verifications.lock();
            for (root, record) in page.iter().filter(|(_, record)| record.refs > 0) {
                let mut copies = record.copies.iter().filter(|copy| copy.backend == *id);
                let has_good_copy = copies
                    .any(|copy| matches!(locations.standing(copy), Some((_, Standing::Good))));
                if has_good_copy && found < limit && root.codec() == from.codec() {
                    verifications.add(id, root);
                    found += 1;
                }
            }
            drop(verifications);
            after = page.last().map(|(root, _)| *root);
            if found >= limit || after.is_none_or(|last| last.codec() != from.codec()) {
                break;
            }
        }

        Ok(())
    }
}
