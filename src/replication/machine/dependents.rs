//! Counts the contents that still depend on a backend that is being drained or replaced.
//!
//! The number of replicas on that backend cannot tell when the work is done. Replicas that are stale
//! or on a dead disk are never released, and those that are lost are not counted at all. So each
//! content is judged by what the other locations hold.

use cairnfs_base::types::BackendId;
use cairnfs_metadata::{CopyRecord, CopyState, MetadataError, PinState};

use super::planning::job::{Job, Plan};
use super::planning::locations::{DomainSet, Standing};
use super::planning::planner::{Content, Moment, Verdict, plan};
use super::state::Machine;

/// Contents per metadata page.
const CONTENTS_PER_PAGE: usize = 1024;

/// The contents that still depend on a backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Dependents {
    pub contents: u64,
    pub bytes: u64,
    /// How many of them have no job that could run now.
    pub blocked: u64,
}

/// One content's replica on the backend that is being emptied.
struct Departure<'d> {
    content: Content<'d>,
    copy: &'d CopyRecord,
    /// The backend that takes over, unless this is a drain.
    successor: Option<&'d BackendId>,
    moment: &'d Moment<'d>,
}

impl Departure<'_> {
    /// Returns whether the replica was good when it was last seen.
    fn was_intact(&self) -> bool {
        matches!(self.copy.state, CopyState::Claimed | CopyState::Verified)
    }

    fn counts(&self) -> bool {
        matches!(self.moment.places.standing(self.copy), Some((_, Standing::Good)))
    }

    /// Returns whether the replica counts and can be read, so that removing it gives something up.
    fn is_usable(&self) -> bool {
        let location = self.moment.places.get(&self.copy.backend);
        self.counts() && location.is_some_and(|location| location.readable)
    }

    /// Returns whether the content, whose plan is in `verdict`, must keep the backend in the volume.
    fn is_pending(&self, verdict: &Verdict) -> bool {
        let Some(successor) = self.successor else {
            return self.was_intact() && (self.is_usable() || self.lacks_substitute());
        };

        let is_voter = self.moment.places.voters.contains(&self.copy.backend);
        if is_voter && self.counts() {
            return true;
        }
        if !self.was_intact() && verdict.copies == 0 {
            // The content is lost, and no wait brings it back.
            return false;
        }

        if let Plan::Act(jobs) = &verdict.plan {
            let fills_successor = |(id, job): &(BackendId, Job)| {
                id == successor && matches!(job, Job::Send | Job::Repair)
            };
            // A usable replica is released the usual way, after the others have been checked.
            if self.is_usable() || jobs.iter().any(fills_successor) {
                return true;
            }
        }

        let is_on_successor =
            self.content.record.good_copies().any(|copy| copy.backend == *successor);
        let loses_minimum = self.was_intact() && verdict.pin == PinState::BelowMin;
        self.lacks_substitute() || (loses_minimum && !is_on_successor)
    }

    /// Returns whether the other locations have fewer replicas than the content had with this one,
    /// and fewer than its target.
    fn lacks_substitute(&self) -> bool {
        let locations = self.moment.places;
        let policy = self.content.policy;
        let is_usable = self.is_usable();
        let domain = |number| locations.domain(number, policy.distinct);

        let mut before = DomainSet::default();
        if let Some(number) = locations.number(&self.copy.backend) {
            before.insert(domain(number));
        }

        let mut remaining = DomainSet::default();
        for other in &self.content.record.copies {
            let Some((number, Standing::Good)) = locations.standing(other) else { continue };
            if other.backend == self.copy.backend {
                continue;
            }
            if Some(&other.backend) != self.successor {
                before.insert(domain(number));
            }

            // The more the old replica is still worth, the more certain its substitutes must be.
            let is_checked = other.is_fully_verified() || !self.was_intact();
            if is_checked && (locations.all[number].readable || !is_usable) {
                remaining.insert(domain(number));
            }
        }

        let mut required = before.len().min(policy.target.into());
        if self.successor.is_some() && !is_usable {
            // Keeping a dead backend gains nothing if no other one could ever take the replica.
            required = required.min(locations.configured(&remaining, policy));
        }
        remaining.len() < required.max(1)
    }
}

impl Machine {
    /// Counts the contents that still depend on the backend `id`. `successor` is the backend that
    /// replaces it, or `None` for a drain.
    pub fn dependents_of(
        &self,
        id: &BackendId,
        successor: Option<&BackendId>,
    ) -> Result<Dependents, MetadataError> {
        let locations = self.locations();
        let moment = self.moment(&locations);
        let is_there =
            |copy: &&CopyRecord| copy.backend == *id && copy.state != CopyState::Released;

        let mut dependents = Dependents::default();
        let mut after = None;
        loop {
            let page = self.namespace.contents_page(after.as_ref(), CONTENTS_PER_PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(dependents) };
            after = Some(*last);

            for (root, record) in page.iter().filter(|(_, record)| record.refs > 0) {
                let Some(copy) = record.copies.iter().find(is_there) else { continue };
                let policy = self.policy_of(record);
                let content = Content { root, record, policy: &policy };
                let verdict = plan(&content, &moment);
                let departure = Departure { content, copy, successor, moment: &moment };
                if departure.is_pending(&verdict) {
                    dependents.contents += 1;
                    dependents.bytes = dependents.bytes.saturating_add(record.size);
                    dependents.blocked += u64::from(!matches!(verdict.plan, Plan::Act(_)));
                }
            }

            if self.is_stopped() {
                // An interrupted count must not report that nothing depends on the backend.
                return Ok(Dependents { contents: dependents.contents.max(1), ..dependents });
            }
        }
    }
}
