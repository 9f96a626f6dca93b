//! Explains placement: why each location does or does not hold a replica.

use std::collections::BTreeSet;

use serde::Serialize;

use super::status::ReplicationStatus;
use crate::backends::Micros;
use crate::metadata::{ContentRecord, CopyRecord, CopyState, PinState, QueueRecord, VerifyMethod};
use crate::replication::backend::status::BackendState;
use crate::replication::error::ReplicationError;
use crate::replication::machine::{Content, Forecast, Job, LevelProgress, Locations, forecast};
use crate::replication::policy::Policy;
use crate::replication::replicator::Replicator;
use crate::types::{BackendId, Cid, Timestamp};

/// The placement decision for one location.
#[derive(Debug, Clone, Serialize)]
pub struct ExplainedPlace {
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
    pub places: Vec<ExplainedPlace>,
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
        let places = shared.registry.locations();
        let record = content.map(|(_, record)| record);
        let row = match content {
            Some((root, _)) => shared.namespace.queue_row(root)?,
            None => None,
        };

        let copies = record.map_or(&[][..], |record| &record.copies);
        let copy_at = |id: &BackendId| copies.iter().find(|copy| copy.backend == *id).cloned();
        let distinct = record.map(|_| places.held(copies, policy.distinct).len());
        let root = content.map(|(root, _)| *root).unwrap_or_default();
        let target = usize::from(policy.target);
        let moment = shared.machine.moment(&places);

        // The effective policy also covers other files that share this content.
        let holds = record.map(|record| shared.machine.policy_of(record));
        let holds = holds.as_deref().unwrap_or(policy);
        let begun = record.cloned().unwrap_or_else(|| written(policy, &places, moment.now));
        let begun = Content { root: &root, record: &begun, policy: holds };
        let coming = forecast(&begun, &moment);
        let explained = places.all.iter().enumerate().map(|(number, place)| {
            let copy = copy_at(&place.id);
            let there = coming.record.good_copies().any(|copy| copy.backend == place.id);
            let steps = coming.steps.iter().filter(|step| step.place == place.id);
            let steps: Vec<ExplainedStep> = steps
                .map(|step| ExplainedStep { round: step.round, job: step.job.as_str() })
                .collect();
            let released = steps.last().is_some_and(|step| step.job == Job::Release.as_str());
            let passed = coming.passed_over.iter().find(|(passed, _)| *passed == number);
            let why_not = match passed {
                _ if place.cache => "a cache does not count as a copy".to_owned(),
                _ if there => String::new(),
                Some((_, why)) if released => format!("its copy will be released: {why}"),
                None if released => "its copy will be released".to_owned(),
                Some((_, why)) => (*why).to_owned(),
                None if place.id.is_local() => "no good copy can be read now".to_owned(),
                None => String::new(),
            };

            ExplainedPlace {
                id: place.id.clone(),
                state: (!place.id.is_local()).then_some(place.state),
                domain: place.domains[policy.distinct as usize].clone(),
                tier: place.settings.tier.clone(),
                preferred: holds.prefer.contains(&place.id),
                excluded: holds.exclude.contains(&place.id),
                chosen: there && !place.cache,
                why_not,
                steps,
                copy,
            }
        });

        let explained = explained.collect();
        let cost = self.cost_of(&coming, &places);
        let named = policy.prefer.iter().chain(&policy.exclude).chain(policy.weights.keys());
        let unknown: BTreeSet<BackendId> =
            named.filter(|id| !id.is_local() && !shared.registry.contains(id)).cloned().collect();
        let is_queued = shared.machine.queues().lock().is_busy(&root);
        Ok(Explanation {
            places: explained,
            unknown: unknown.into_iter().collect(),
            wait: wait(
                &LevelProgress::of(record, policy, &places),
                policy,
                record.is_some(),
                places.is_local_cache(),
            ),
            status: record.map(|record| ReplicationStatus::of(record, row.as_ref(), is_queued)),
            copies: distinct.map(|have| (have, target)),
            cost,
            missing: distinct.map_or_else(String::new, |have| missing(have, target, row.as_ref())),
        })
    }
}

impl Replicator {
    fn cost_of(&self, coming: &Forecast, places: &Locations) -> ExplainedCost {
        let mut per_month = 0u64;
        let mut once = 0u64;
        let stays = |id: &BackendId| coming.record.good_copies().any(|copy| copy.backend == *id);
        for place in places.all.iter().filter(|place| stays(&place.id)) {
            let price = &place.settings.price;
            let month = price.of_month(coming.record.stored_bytes()).0;
            per_month = per_month.saturating_add(month);
            let sent = coming.steps.iter().any(|s| s.place == place.id && s.job == Job::Send);
            let blocks = if sent { coming.record.blocks } else { 0 };
            once = once.saturating_add(price.of_use(0, blocks).0);
        }

        let registry = &self.shared.registry;
        let ceiling = registry.backend_table().read().costs().1;
        ExplainedCost {
            per_month: Micros(per_month).to_string(),
            once: Micros(once).to_string(),
            volume_forecast: registry.cost_forecast().to_string(),
            ceiling: ceiling.map(|ceiling| ceiling.to_string()),
            above: places.thrifty,
        }
    }
}

/// Returns the record of a hypothetical small file that was just written to the local store.
fn written(policy: &Policy, places: &Locations, now: Timestamp) -> ContentRecord {
    let here = places.local_replica().map(|_| CopyRecord {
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
        copies: here.into_iter().collect(),
        holes: 0,
        policies: Vec::new(),
        created_s: now.seconds,
        accessed_s: now.seconds,
    }
}

pub(crate) fn missing(have: usize, target: usize, row: Option<&QueueRecord>) -> String {
    let lacks = format!("{} of {target} copies", have.min(target));
    match row {
        None if have >= target => String::new(),
        None => format!("{lacks}; every eligible location has one: add a backend"),
        // The reason stored for a stuck content already starts with the count.
        Some(row) if row.last_error.starts_with(&lacks) => row.last_error.clone(),
        Some(row) if !row.last_error.is_empty() => format!("{lacks}: {}", row.last_error),
        Some(_) => format!("{lacks}; the next is queued"),
    }
}

fn wait(progress: &LevelProgress, policy: &Policy, content: bool, cache: bool) -> ExplainedWait {
    let LevelProgress { have, want, tier, .. } = progress;
    let level = policy.level.as_str();
    let of = tier.as_ref().map(|tier| format!(" in tier {tier}")).unwrap_or_default();
    let copies = if *want == 1 { "copy" } else { "copies" };
    let wait = match policy.level {
        crate::replication::policy::Level::LocalDurability => "the local disk".to_owned(),
        _ if cache => format!("{want} distinct {copies}{of} at backends"),
        _ => format!("{want} distinct {copies}{of}, including the local one"),
    };

    let short = if progress.reachable < *want {
        format!("; only {} can be reached now", progress.reachable)
    } else {
        String::new()
    };
    let text = format!("{level}: {wait}{short}");
    ExplainedWait { copies: *want, have: content.then_some(*have), text }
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
