//! Derives the options of the lower layers from the settings of a volume.

pub(super) mod active_hooks;
pub mod credentials;
pub mod protections;
pub(super) mod saved;
pub mod shared;
pub mod tokens;
pub mod unconfirmed;

use std::collections::BTreeMap;
use std::time::Duration;

use cairnfs_base::types::cid::sha256;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_replication::machine::MachineOptions;
use cairnfs_replication::{Policy, canonical_rule};

use crate::config::{ReplicationConfig, RuntimeSettings};

/// Maximum number of file contents in the daily verification sample.
const MAX_SAMPLE_CONTENTS: u64 = 4096;

/// Returns how long replicas on an unreachable backend still count. Unlimited if automatic
/// maintenance is disabled.
pub fn offline_grace(config: &ReplicationConfig) -> Duration {
    if config.automatic { Duration::from_secs(config.grace_s) } else { Duration::MAX }
}

/// Copies the runtime settings (intervals, verification limits and cost ceiling) into the
/// replication state machine's options.
///
/// # Errors
/// Returns a message for the user if the cost ceiling is invalid.
pub fn apply_to_machine(
    runtime_settings: &RuntimeSettings,
    options: &mut MachineOptions,
) -> Result<()> {
    let config = &runtime_settings.replication;
    let samples = config.sample_contents.min(MAX_SAMPLE_CONTENTS) as usize;
    let scrub_period = Duration::from_hours(24 * config.scrub_days);

    options.cost_ceiling = runtime_settings.capacity.ceiling().map_err(usage)?;
    options.probe_interval = Duration::from_secs(config.probe_interval_s);
    options.retry_interval = Duration::from_secs(config.retry_interval_s);
    options.check_interval = Duration::from_secs(config.check_interval_s);
    options.proof_age = Duration::from_secs(config.proof_age_s);
    options.dedup_proof = Duration::from_secs(config.dedup_proof_s);
    options.scrub_bytes_per_second = config.scrub_bytes_per_second.into();
    options.sample_contents = if config.automatic { samples } else { 0 };
    options.scrub_period = if config.automatic { scrub_period } else { Duration::MAX };
    Ok(())
}

/// Returns a hash of the default and named policies, used to detect changes to them.
pub fn policy_fingerprint(policy: &Policy, definitions: &BTreeMap<String, String>) -> u64 {
    let mut text = policy.to_string();
    for (name, definition) in definitions {
        text.extend(["\n", name, "=", definition]);
    }
    let hash = sha256(text.as_bytes());
    // The first eight bytes, as a big-endian number.
    hash.iter().take(8).fold(0, |fingerprint, byte| fingerprint << 8 | u64::from(*byte))
}

/// Returns the policy rule for a mount's comma-separated `options`. It keeps those that control
/// replica count and placement, and omits those that control what a write waits for.
pub fn mount_rule(options: &str) -> String {
    let waiting_keys = ["level", "wait_on", "on_degraded"];
    let options = canonical_rule(options);
    let parts = options
        .split(',')
        .map(str::trim)
        .filter(|part| part.split_once('=').is_some_and(|(key, _)| !waiting_keys.contains(&key)));
    parts.collect::<Vec<_>>().join(",")
}
