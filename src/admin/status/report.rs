//! Builds the report of `cairn status`.

use std::time::Duration;

use serde_json::{Value, json};

use super::events;
use super::summary::verdict;
use crate::admin::backend::migration;
use crate::types::BackendId;
use crate::volume::Volume;
use crate::volume::file_names;
use crate::volume::safety::{Assessor, open_folder_warning};
use crate::volume::workers::eviction::over_budget_reason;

/// Returns the response of `cairn status`. Its cost is independent of the number of files.
#[must_use]
pub fn status_json(volume: &Volume) -> Value {
    // A backend that has just come back is usually checked within this time.
    volume.checkpointer.await_reconciled(Duration::from_millis(200));
    let mut safety = Assessor::new(volume).assess();
    safety.warnings.extend(open_folder_warning(&volume.dir));
    match crate::volume::safety::backlog(volume) {
        Ok(backlog) => safety.backlog = backlog,
        // Status must still answer when rows are damaged.
        Err(error) => safety.warnings.push(format!("cannot read the replication queue: {error}")),
    }
    let stats = volume.namespace.stats();
    let progress = volume.replicator.progress();
    let [below_min, below_target, at_target, over_max] = stats.pins_by_state;
    let usage = volume.store.usage().unwrap_or_default();
    let upkeep = volume.upkeep.read().clone();
    let counts = |id: &BackendId| stats.backends.get(id).copied().unwrap_or((0, 0));
    let mut backends = vec![json!({
        "id": "local", "kind": "local", "url": volume.dir.join("store").display().to_string(),
        "state": "up", "copies": counts(&BackendId::local()).0,
        "alarm_bytes": upkeep.capacity.local_alarm_bytes.0,
        "used_bytes": usage.used_bytes, "capacity_bytes": usage.capacity_bytes,
        "domain": volume.registry.domain_of(&BackendId::local()), "last_error": "",
        "role": volume.config.store.role.as_str(), "cache": cache_json(volume),
    })];
    let statuses = volume.registry.statuses();
    for status in &statuses {
        let (copies, _) = counts(&status.id);
        backends.push(json!({
            "id": status.id, "kind": status.kind, "url": status.url, "state": status.state, "copies": copies,
            "used_bytes": status.used,
            "capacity_bytes": status.usage.capacity_bytes,
            "domain": status.domain, "last_error": status.last_error,
            "draining": status.draining, "read_only": status.read_only, "paused": status.paused,
            "copies_count": !status.given_up && !volume.registry.is_fenced(),
            "alarm_bytes": status.settings.alarm_bytes, "stop_bytes": status.settings.stop_bytes,
            "stopped": status.stopped, "cost_per_month": status.cost.to_string(),
            "spent_this_month": status.used_up.to_string(),
            "month": {
                "read_bytes": status.spent.bytes_out, "requests": status.spent.requests,
            },
            "tier": status.settings.tier, "latency_ms": status.latency.as_millis() as u64,
            "read_bytes": status.read_bytes,
            "read_mib_ms": status.mebibyte.map(|time| time.as_millis() as u64),
            "send_mib_ms": status.send_mebibyte.map(|time| time.as_millis() as u64),
            "answers_by_ms": histogram(&status.latencies), "errors": status.errors,
        }));
    }
    let over_budget = backends[0]["cache"]["above_budget"].as_str();
    let (state, summary) = verdict(volume, &stats, &safety, &statuses, over_budget);
    let mut alarms = volume.events.alarms();
    file_names::name_in_alarms(&volume.paths, &mut alarms);
    let checkpoint = volume.checkpointer.status();
    let mut domains: Vec<_> = statuses.iter().map(|status| Some(status.domain.clone())).collect();
    if !volume.registry.is_local_cache() {
        domains.push(volume.registry.domain_of(&BackendId::local()));
    }
    domains.sort();
    domains.dedup();
    volume.registry.settle_spending();
    let ((costs, ceiling), used_up) = {
        let fleet = volume.registry.fleet().read();
        (fleet.costs(), fleet.used_up())
    };
    json!({
        "volume": volume.identity.id, "state": state,
        "summary": summary, "safety": safety, "files": stats.files,
        "directories": stats.directories, "bytes": stats.bytes,
        "policy": volume.policy.read().to_string(),
        "undefined_policies": volume.vfs.undefined_policies(),
        "places": domains.len(), "wanted_places": volume.policy.read().target,
        "pins": {
            "total": stats.pins, "at_target": at_target, "below_target": below_target,
            "below_min": below_min, "over_max": over_max, "unverified": stats.unverified,
        },
        "queue": {
            "pending": progress.pending, "failed": progress.failed,
            "paused": volume.registry.fleet().read().is_paused(),
            "automatic": upkeep.replication.automatic,
        },
        "backends": backends,
        "checkpoint": {
            "sequence": checkpoint.sequence, "cid": checkpoint.cid,
            "age_s": checkpoint.age_s, "copies": checkpoint.copies, "places": checkpoint.places,
            "refused": checkpoint.refused,
        },
        "alarms": alarms.iter().map(events::alarm_json).collect::<Vec<_>>(),
        "moves": migration::moves_json(volume),
        "capacity": {
            "used_bytes": volume.namespace.bytes_without_holes(), "alarm_bytes": upkeep.capacity.alarm_bytes.0,
            "cost_per_month": costs.to_string(), "spent_this_month": used_up.to_string(),
            "cost_forecast": volume.registry.cost_forecast().to_string(),
            "cost_ceiling": ceiling.map(|ceiling| ceiling.to_string()),
        },
        "memory": crate::admin::status::memory::memory_json(volume),
    })
}

/// Formats a latency histogram, keyed by each bucket's upper bound in milliseconds. Buckets are not
/// cumulative, and empty ones are omitted.
fn histogram(counts: &[u64]) -> Value {
    let last = counts.len().saturating_sub(1);
    let name = |n: usize| if n == last { "longer".to_owned() } else { (1u64 << n).to_string() };
    counts.iter().enumerate().filter(|(_, n)| **n > 0).map(|(n, count)| (name(n), *count)).collect()
}

/// Returns the local store's `cache` field for `cairn status`, or null if it is a replica.
pub(crate) fn cache_json(volume: &Volume) -> Value {
    let Some(budget) = volume.store.budget() else { return Value::Null };
    let state = volume.evictor.state();
    let said = over_budget_reason(
        volume.store.usage().map_or(0, |usage| usage.used_bytes),
        budget,
        &state,
    );
    json!({
        "budget_bytes": budget,
        "evictable_bytes": state.evictable_bytes,
        "waits_for_copies_bytes": state.waits_for_copies_bytes,
        "waits_for_proof_bytes": state.waits_for_proof_bytes,
        "looked_s": state.at_s, "stuck": state.stuck, "above_budget": said,
    })
}
