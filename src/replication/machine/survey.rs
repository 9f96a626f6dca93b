//! Surveys and heals contents at an administrator's request.
//!
//! A survey plans each content without changing anything, and groups the blocked ones by their
//! reason. Healing also makes the unhealthy contents due at once; the scheduler then does the work.

use std::collections::BTreeMap;

use cairnfs_backends::Scrub;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{
    ContentRecord, CopyRecord, CopyState, MetadataError, PinState, VerifyMethod,
};

use super::planning::job::Plan;
use super::planning::locations::{Locations, Standing};
use super::planning::planner::{Moment, Verdict};
use super::state::Machine;

/// Contents per metadata page.
const CONTENTS_PER_PAGE: usize = 1024;
/// Maximum distinct reasons reported. Further reasons share one extra entry.
const MAX_REASONS: usize = 16;
/// Maximum example CIDs per reason.
const MAX_LISTED_CIDS: usize = 8;
/// Label of the entry for reasons beyond `MAX_REASONS`.
const OTHER_REASONS: &str = "other reasons";
/// The reason of contents that are below their target, but have every copy that is possible.
const NO_FURTHER_LOCATION: &str = "every eligible location has a copy: add a backend (`cairn backend add URL`), or set a lower target";

/// Contents whose replication is blocked for the same reason.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stuck {
    /// Number of contents.
    pub contents: u64,
    /// Number of those that are below their minimum.
    pub below_min: u64,
    /// The first few CIDs, as examples.
    pub first: Vec<Cid>,
}

/// Result of a survey of contents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SurveyCounts {
    /// Number of contents examined.
    pub looked: u64,
    /// Number of contents below their minimum.
    pub below_min: u64,
    /// Number of contents that meet their minimum but not their target.
    pub below_target: u64,
    /// Number of contents with a pending upload, repair, verification or release.
    pub due: u64,
    /// Stored bytes of the contents counted in `due`.
    pub due_bytes: u64,
    /// Blocked contents, by reason.
    pub stuck: BTreeMap<String, Stuck>,
}

/// Verification status of the replicas at one location.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VerificationCounts {
    /// Replicas that are verified and count.
    pub good: u64,
    /// Replicas that are not verified yet, must be verified again, or are at a location whose
    /// copies do not count.
    pub waiting: u64,
    /// Replicas known to be corrupt or lost.
    pub bad: u64,
}

impl VerificationCounts {
    fn add(&mut self, copy: &CopyRecord, locations: &Locations) {
        let Some((index, standing)) = locations.standing(copy) else { return };
        // An audit is all that a backend with `scrub=audit` is due for.
        let is_audit_enough = locations.all[index].settings.scrub == Scrub::Audit;
        let is_checked = copy.state == CopyState::Verified
            || (is_audit_enough && copy.method == VerifyMethod::Audit);
        match standing {
            Standing::Good if is_checked => self.good += 1,
            Standing::Good | Standing::Stale | Standing::Uncounted => self.waiting += 1,
            Standing::Bad => self.bad += 1,
            Standing::Released => {}
        }
    }
}

impl SurveyCounts {
    /// Gives the contents that lack only a further location this `reason` instead, which makes them
    /// count as blocked. Returns whether there are any.
    pub fn explain_lack_of_locations(&mut self, reason: String) -> bool {
        let Some(stuck) = self.stuck.remove(NO_FURTHER_LOCATION) else { return false };
        self.stuck.insert(reason, stuck);
        true
    }

    /// Returns the number of contents that are expected to stay below their minimum.
    #[must_use]
    pub fn stays_below_min(&self) -> u64 {
        self.stuck.values().map(|stuck| stuck.below_min).sum()
    }

    /// Returns the number of contents with work that is pending or blocked. A target that the
    /// volume has too few backends for leaves no work.
    pub fn unfinished(&self) -> u64 {
        let blocked = self.stuck.iter().filter(|(reason, _)| *reason != NO_FURTHER_LOCATION);
        self.due + blocked.map(|(_, stuck)| stuck.contents).sum::<u64>()
    }

    fn add(&mut self, root: &Cid, record: &ContentRecord, verdict: &Verdict) {
        self.looked += 1;
        self.below_min += u64::from(verdict.pin == PinState::BelowMin);
        self.below_target += u64::from(verdict.pin == PinState::BelowTarget);
        let is_below_target = matches!(verdict.pin, PinState::BelowMin | PinState::BelowTarget);

        // Find out why the content is blocked, and return if it is not.
        let reason = match &verdict.plan {
            Plan::Act(_) => {
                self.due += 1;
                self.due_bytes = self.due_bytes.saturating_add(record.stored_bytes());
                // With no good replica the jobs still run, in case one is intact after all.
                if verdict.copies > 0 {
                    return;
                }
                "no good copy is known: attach a backend that held one, or rewrite the file"
            }
            Plan::Stuck(reason) => reason,
            Plan::Satisfied if is_below_target => NO_FURTHER_LOCATION,
            Plan::Satisfied => return,
        };

        let has_own_entry = self.stuck.contains_key(reason) || self.stuck.len() < MAX_REASONS;
        let label = if has_own_entry { reason } else { OTHER_REASONS };
        let stuck = self.stuck.entry(label.to_owned()).or_default();
        stuck.contents += 1;
        stuck.below_min += u64::from(verdict.pin == PinState::BelowMin);
        if stuck.first.len() < MAX_LISTED_CIDS {
            stuck.first.push(*root);
        }
    }
}

impl Machine {
    /// Adds the current replication status of `roots` to `counts`.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn survey(&self, roots: &[Cid], counts: &mut SurveyCounts) -> Result<(), MetadataError> {
        let locations = self.locations();
        self.find_unhealthy(roots, &self.moment(&locations), counts)?;
        Ok(())
    }

    /// Like [`Machine::survey`]. Returns the contents that need work, or whose stored state is
    /// outdated.
    fn find_unhealthy(
        &self,
        roots: &[Cid],
        moment: &Moment<'_>,
        counts: &mut SurveyCounts,
    ) -> Result<Vec<Cid>, MetadataError> {
        let mut unhealthy = Vec::new();
        for root in roots {
            let Some(record) = self.namespace.content(root)? else { continue };
            if !record.is_pin() {
                continue;
            }
            let verdict = self.plan(root, &record, moment);
            counts.add(root, &record, &verdict);
            if verdict.pin != record.pin || verdict.plan != Plan::Satisfied {
                unhealthy.push(*root);
            }
        }

        Ok(unhealthy)
    }

    /// Like [`Machine::survey`], but also makes unhealthy contents due immediately, clearing their
    /// retry delays and attempt counts.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read or updated.
    pub fn heal(&self, roots: &[Cid], counts: &mut SurveyCounts) -> Result<(), MetadataError> {
        let locations = self.locations();
        let moment = self.moment(&locations);
        let unhealthy = self.find_unhealthy(roots, &moment, counts)?;
        if unhealthy.is_empty() {
            return Ok(());
        }

        let _recording = self.recording.lock();
        self.namespace.update_contents(&unhealthy, &mut |root, record, row| {
            if let Some(row) = row {
                row.forget_failures();
            }
            self.reconcile(root, record, row, &moment);
        })?;
        self.queues.lock().request_regular_scan();
        Ok(())
    }

    /// Counts the replicas of referenced contents on `id` by verification status.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn verification_counts(&self, id: &BackendId) -> Result<VerificationCounts, MetadataError> {
        let locations = self.locations();
        let mut counts = VerificationCounts::default();
        let mut after = None;
        loop {
            let page = self.namespace.contents_page(after.as_ref(), CONTENTS_PER_PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(counts) };
            after = Some(*last);
            for (_, record) in page.iter().filter(|(_, record)| record.refs > 0) {
                if let Some(copy) = record.copies.iter().find(|copy| copy.backend == *id) {
                    counts.add(copy, &locations);
                }
            }
        }
    }
}
