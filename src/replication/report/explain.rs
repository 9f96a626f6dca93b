//! Explains placement: why each location does or does not hold a replica.
//!
//! In field names, a place is a location. Replicas are *distinct* if they are in different failure
//! domains.
//!
//! The explanation comes from the planner itself. A [`Forecast`] plans the content repeatedly, as
//! if every job succeeded, and records the jobs and the reason why each location was skipped.

use std::collections::BTreeSet;

use cairnfs_backends::Micros;
use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::{ContentRecord, CopyRecord, CopyState, PinState, QueueRecord, VerifyMethod};
use serde::Serialize;

use super::status::ReplicationStatus;
use crate::backend::status::BackendState;
use crate::error::ReplicationError;
use crate::machine::{
    Candidate, Content, Forecast, Job, LevelProgress, Locations, copy_count, forecast,
};
use crate::policy::{Domain, Level, Policy};
use crate::replicator::Replicator;

/// The placement decision for one location.
#[derive(Debug, Clone, Serialize)]
pub struct ExplainedLocation {
    /// Backend ID, or `local` for the local store.
    pub id: BackendId,
    /// Health state; `None` for the local store.
    pub state: Option<BackendState>,
    /// Name of the failure domain, of the kind that the policy distinguishes.
    pub domain: String,
    /// Tier from the backend's settings, if any.
    pub tier: Option<String>,
    /// Whether the policy prefers this location.
    pub preferred: bool,
    /// Whether the policy excludes this location.
    pub excluded: bool,
    /// Whether it will hold a good replica after all planned work, if the backends do not change.
    pub chosen: bool,
    /// Reason why it will hold no replica; empty if it is chosen.
    pub why_not: String,
    /// Jobs planned at this location, in order.
    pub steps: Vec<ExplainedStep>,
    /// The current replica, good or bad.
    pub copy: Option<CopyRecord>,
}

/// A job planned at a location.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ExplainedStep {
    /// Number of planning rounds that precede the job.
    pub round: usize,
    /// Job name: `send`, `repair`, `verify`, `audit` or `release`.
    pub job: &'static str,
}

/// The durability requirement of `fsync`.
#[derive(Debug, Clone, Serialize)]
pub struct ExplainedWait {
    /// Number of replicas required, including the local one if it counts as a replica.
    pub copies: usize,
    /// Number of replicas that already count; `None` if no content was given.
    pub have: Option<usize>,
    /// Human-readable description.
    pub text: String,
}

/// Cost estimates at the configured prices.
#[derive(Debug, Clone, Serialize)]
pub struct ExplainedCost {
    /// Monthly storage cost of the chosen replicas.
    pub per_month: String,
    /// One-time request cost of creating the missing replicas.
    pub once: String,
    /// Projected total cost of the volume for the current month.
    pub volume_forecast: String,
    /// Monthly cost ceiling, if one is set.
    pub ceiling: Option<String>,
    /// Whether costs exceed the ceiling, in which case cheaper backends are preferred.
    pub above: bool,
}

/// A complete placement explanation.
#[derive(Debug, Clone, Serialize)]
pub struct Explanation {
    /// All locations, starting with the local store.
    pub places: Vec<ExplainedLocation>,
    /// Backends that the policy names but the volume does not have.
    pub unknown: Vec<BackendId>,
    /// The durability requirement of `fsync`.
    pub wait: ExplainedWait,
    /// Replication status; `None` if no content was given.
    pub status: Option<ReplicationStatus>,
    /// Number of distinct good replicas, and the target.
    pub copies: Option<(usize, usize)>,
    /// Description of the missing replicas and the cause; empty if none is missing.
    pub missing: String,
    /// Cost of the content's replicas and of the whole volume.
    pub cost: ExplainedCost,
}

impl Replicator {
    /// Explains the placement of a content under `policy`. Without a content, explains where a
    /// small file written now would be placed.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn explain(
        &self,
        content: Option<(&Cid, &ContentRecord)>,
        policy: &Policy,
    ) -> Result<Explanation, ReplicationError> {
        let shared = &self.shared;
        let locations = shared.registry.locations();
        let record = content.map(|(_, record)| record);
        let row = match content {
            Some((root, _)) => shared.namespace.queue_row(root)?,
            None => None,
        };

        let copies = record.map_or(&[][..], |record| &record.copies);

        let distinct_copies = record.map(|_| locations.held(copies, policy.distinct).len());
        let root = content.map(|(root, _)| *root).unwrap_or_default();
        let target = usize::from(policy.target);
        let moment = shared.machine.moment(&locations);

        // The effective policy also covers other files that share this content.
        let effective = record.map(|record| shared.machine.policy_of(record));
        let effective = effective.as_deref().unwrap_or(policy);
        let initial =
            record.cloned().unwrap_or_else(|| hypothetical_record(policy, &locations, moment.now));
        let predicted =
            forecast(&Content { root: &root, record: &initial, policy: effective }, &moment);

        let explained = locations
            .all
            .iter()
            .enumerate()
            .map(|(index, location)| {
                explain_location(index, location, copies, &predicted, policy.distinct, effective)
            })
            .collect();

        let cost = self.estimate_cost(&predicted, &locations);
        let named_backends =
            policy.prefer.iter().chain(&policy.exclude).chain(policy.weights.keys());
        let unknown: BTreeSet<BackendId> = named_backends
            .filter(|id| !id.is_local() && !shared.registry.contains(id))
            .cloned()
            .collect();
        let is_queued = shared.machine.queues().lock().is_busy(&root);
        Ok(Explanation {
            places: explained,
            unknown: unknown.into_iter().collect(),
            wait: explain_wait(
                &LevelProgress::of(record, policy, &locations),
                policy,
                record.is_some(),
                locations.is_local_cache(),
            ),
            status: record.map(|record| ReplicationStatus::of(record, row.as_ref(), is_queued)),
            copies: distinct_copies.map(|have| (have, target)),
            cost,
            missing: distinct_copies
                .map_or_else(String::new, |have| missing(have, target, row.as_ref())),
        })
    }

    /// Estimates the cost of the predicted replicas, and of the uploads that create them.
    fn estimate_cost(&self, predicted: &Forecast, locations: &Locations) -> ExplainedCost {
        let mut per_month = 0u64;
        let mut once = 0u64;
        let keeps_copy =
            |id: &BackendId| predicted.record.good_copies().any(|copy| copy.backend == *id);
        for location in locations.all.iter().filter(|location| keeps_copy(&location.id)) {
            let price = &location.settings.price;
            let Micros(storage) = price.of_month(predicted.record.stored_bytes());
            per_month = per_month.saturating_add(storage);
            let is_uploaded = predicted
                .steps
                .iter()
                .any(|step| step.place == location.id && step.job == Job::Send);
            let blocks = if is_uploaded { predicted.record.blocks } else { 0 };
            let egress_bytes = 0;
            let Micros(requests) = price.of_use(egress_bytes, blocks);
            once = once.saturating_add(requests);
        }

        let registry = &self.shared.registry;
        let (_, ceiling) = registry.backend_table().read().costs();
        ExplainedCost {
            per_month: Micros(per_month).to_string(),
            once: Micros(once).to_string(),
            volume_forecast: registry.cost_forecast().to_string(),
            ceiling: ceiling.map(|ceiling| ceiling.to_string()),
            above: locations.thrifty,
        }
    }
}

/// Explains the location with this `index`. `copies` are the content's current replicas, and
/// `distinct` is the kind of failure domain to name. `effective` is the merged policy of all files
/// that share the content.
fn explain_location(
    index: usize,
    location: &Candidate,
    copies: &[CopyRecord],
    predicted: &Forecast,
    distinct: Domain,
    effective: &Policy,
) -> ExplainedLocation {
    let gets_copy = predicted.record.good_copies().any(|copy| copy.backend == location.id);
    let steps = predicted
        .steps
        .iter()
        .filter(|step| step.place == location.id)
        .map(|step| ExplainedStep { round: step.round, job: step.job.as_str() })
        .collect();

    ExplainedLocation {
        id: location.id.clone(),
        state: (!location.id.is_local()).then_some(location.state),
        domain: location.domains[distinct as usize].clone(),
        tier: location.settings.tier.clone(),
        preferred: effective.prefer.contains(&location.id),
        excluded: effective.exclude.contains(&location.id),
        chosen: gets_copy && !location.cache,
        why_not: why_not(predicted, index, location, gets_copy),
        steps,
        copy: copies.iter().find(|copy| copy.backend == location.id).cloned(),
    }
}

/// Returns why the location with this `index` will hold no replica. The text is empty if it will.
fn why_not(predicted: &Forecast, index: usize, location: &Candidate, gets_copy: bool) -> String {
    if location.cache {
        return "a cache does not count as a copy".to_owned();
    }
    if gets_copy {
        return String::new();
    }

    let last_step = predicted.steps.iter().rfind(|step| step.place == location.id);
    let is_released = last_step.is_some_and(|step| step.job == Job::Release);
    match predicted.passed_over.iter().find(|(skipped, _)| *skipped == index) {
        Some((_, reason)) if is_released => format!("its copy will be released: {reason}"),
        None if is_released => "its copy will be released".to_owned(),
        Some((_, reason)) => (*reason).to_owned(),
        None if location.id.is_local() => "no good copy can be read now".to_owned(),
        None => String::new(),
    }
}

/// Returns the record of a hypothetical small file that was just written to the local store.
fn hypothetical_record(policy: &Policy, locations: &Locations, now: Timestamp) -> ContentRecord {
    let local_copy = locations.local_replica().map(|_| CopyRecord {
        backend: BackendId::local(),
        state: CopyState::Verified,
        at: now,
        method: VerifyMethod::Written,
    });

    ContentRecord {
        size: 0,
        tsize: 0,
        blocks: 1,
        refs: 1,
        profile: String::new(),
        min: policy.min,
        target: policy.target,
        max: policy.max,
        pin: PinState::BelowMin,
        copies: local_copy.into_iter().collect(),
        holes: 0,
        policies: Vec::new(),
        created_s: now.seconds,
        accessed_s: now.seconds,
        ignored_refs: 0,
    }
}

/// Describes the replicas that a content lacks, and why. It has `have` of `target` replicas, and
/// `row` is its queue row. The text is empty if it lacks none and is not queued.
pub(crate) fn missing(have: usize, target: usize, row: Option<&QueueRecord>) -> String {
    let count_text = copy_count(have.min(target), target);
    match row {
        None if have >= target => String::new(),
        None => format!("{count_text}; every eligible location has one: add a backend"),
        // A reason that comes from the planner already starts with the count, so do not repeat it.
        Some(row) if row.last_error.starts_with(&count_text) => row.last_error.clone(),
        Some(row) if !row.last_error.is_empty() => format!("{count_text}: {}", row.last_error),
        Some(_) => format!("{count_text}; the next is queued"),
    }
}

/// Describes the replicas that an `fsync` waits for.
fn explain_wait(
    progress: &LevelProgress,
    policy: &Policy,
    has_content: bool,
    is_cache: bool,
) -> ExplainedWait {
    let LevelProgress { have, want, tier, .. } = progress;
    let level = policy.level.as_str();
    let in_tier = tier.as_ref().map(|tier| format!(" in tier {tier}")).unwrap_or_default();
    let copies = if *want == 1 { "copy" } else { "copies" };
    let wait = match policy.level {
        Level::LocalDurability => "the local disk".to_owned(),
        _ if is_cache => format!("{want} distinct {copies}{in_tier} at backends"),
        _ => format!("{want} distinct {copies}{in_tier}, including the local one"),
    };

    let shortfall = if progress.reachable < *want {
        format!("; only {} can be reached now", progress.reachable)
    } else {
        String::new()
    };
    let text = format!("{level}: {wait}{shortfall}");
    ExplainedWait { copies: *want, have: has_content.then_some(*have), text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortfall_is_reported_once() {
        let row = |last_error: &str| QueueRecord {
            attempts: 1,
            last_error: last_error.to_owned(),
            ..QueueRecord::new(Timestamp::default())
        };
        assert_eq!(missing(2, 3, Some(&row("2 of 3 copies; c: full"))), "2 of 3 copies; c: full");
        assert_eq!(missing(2, 3, Some(&row("c: timeout"))), "2 of 3 copies: c: timeout");
        assert_eq!(missing(2, 3, Some(&row(""))), "2 of 3 copies; the next is queued");
        assert_eq!(missing(3, 3, None), "");
    }
}
