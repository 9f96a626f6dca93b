//! `[replication]` and `[capacity]`, most of which can change without a remount.
//!
//! The two sections are decoded from `cairn.toml`, with defaults for the missing keys. A mounted
//! volume keeps them in a [`RuntimeSettings`], and [`RuntimeSettings::has`] tells which keys take
//! effect at once.

use cairnfs_backends::Micros;
use cairnfs_base::types::ByteSize;
use cairnfs_base::types::input::word::keyword;
use serde::{Deserialize, Serialize};

use super::error::InvalidSetting;

const SECONDS_PER_DAY: u64 = 86_400;
/// Ten years. Longer durations are mistakes, and could overflow in time arithmetic.
const MAX_SECONDS: u64 = 10 * 366 * SECONDS_PER_DAY;

/// `[replication]`: timeouts, health probes, scrubbing and backend garbage collection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ReplicationConfig {
    /// Enables automatic repair, scrubbing and backend garbage collection.
    pub automatic: bool,
    /// Timeout for one backend call, in seconds.
    pub call_deadline_s: u64,
    /// Seconds for which a write waits for its durability level while no upload advances.
    pub level_deadline_s: u64,
    /// Seconds between probes of healthy backends.
    pub probe_interval_s: u64,
    /// Seconds between probes of unreachable backends.
    pub retry_interval_s: u64,
    /// Seconds that a backend may be unreachable before its replicas stop counting.
    pub grace_s: u64,
    /// Seconds between checks of all pins against their policies.
    pub check_interval_s: u64,
    /// Seconds for which a verification remains valid for releasing another replica.
    pub proof_age_s: u64,
    /// Days within which every replica is read back and verified.
    pub scrub_days: u64,
    /// Maximum scrub rate, in bytes per second.
    pub scrub_bytes_per_second: ByteSize,
    /// Additional pins sampled for verification per location per day; 0 disables sampling.
    pub sample_contents: u64,
    /// Seconds for which a verification remains valid when identical content is written again.
    pub dedup_proof_s: u64,
    /// Seconds between GC passes on a backend; 0 disables automatic passes.
    pub collect_interval_s: u64,
    /// Minimum seconds that unreferenced data stays on a backend.
    pub collect_grace_s: u64,
}

impl Default for ReplicationConfig {
    fn default() -> Self {
        Self {
            automatic: true,
            call_deadline_s: 30,
            level_deadline_s: 60,
            probe_interval_s: 300,
            retry_interval_s: 5,
            grace_s: 900,
            check_interval_s: 900,
            proof_age_s: SECONDS_PER_DAY,
            scrub_days: 30,
            scrub_bytes_per_second: ByteSize(64 << 20),
            sample_contents: 64,
            dedup_proof_s: 7 * SECONDS_PER_DAY,
            collect_interval_s: SECONDS_PER_DAY,
            collect_grace_s: SECONDS_PER_DAY,
        }
    }
}

impl ReplicationConfig {
    /// Checks that all values are within range.
    ///
    /// # Errors
    /// Returns a message that names the key and its allowed range.
    pub fn check(&self) -> Result<(), String> {
        self.check_ranges().map_err(|invalid| invalid.reason)
    }

    /// Like [`Self::check`], with an error that identifies the setting.
    pub(super) fn check_ranges(&self) -> Result<(), InvalidSetting> {
        check_positive("call_deadline_s", self.call_deadline_s)?;
        check_positive("level_deadline_s", self.level_deadline_s)?;
        check_positive("probe_interval_s", self.probe_interval_s)?;
        check_positive("retry_interval_s", self.retry_interval_s)?;
        check_bounded("grace_s", self.grace_s)?;
        check_positive("check_interval_s", self.check_interval_s)?;
        check_positive("proof_age_s", self.proof_age_s)?;
        check_positive("scrub_days", self.scrub_days.saturating_mul(SECONDS_PER_DAY))?;
        check_bounded("dedup_proof_s", self.dedup_proof_s)?;
        check_bounded("collect_interval_s", self.collect_interval_s)?;
        check_bounded("collect_grace_s", self.collect_grace_s)?;

        if self.scrub_bytes_per_second == ByteSize(0) {
            let text = "replication.scrub_bytes_per_second = 0: must be at least 1; to scrub less \
                 often, raise scrub_days";
            return Err(InvalidSetting::new("replication.scrub_bytes_per_second", text));
        }
        Ok(())
    }
}

/// Checks that the duration `replication.NAME` is neither 0 nor above [`MAX_SECONDS`].
fn check_positive(name: &str, seconds: u64) -> Result<(), InvalidSetting> {
    if seconds == 0 {
        let key = format!("replication.{name}");
        return Err(InvalidSetting::new(&key, format!("{key} = 0: must be at least 1")));
    }
    check_bounded(name, seconds)
}

/// Checks that the duration `replication.NAME` is not above [`MAX_SECONDS`].
fn check_bounded(name: &str, seconds: u64) -> Result<(), InvalidSetting> {
    if seconds > MAX_SECONDS {
        let key = format!("replication.{name}");
        return Err(InvalidSetting::new(&key, format!("{key}: must be at most ten years")));
    }
    Ok(())
}

/// `[capacity]`: alert thresholds for size and cost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CapacityConfig {
    /// Total file size above which an alert is raised.
    pub alarm_bytes: ByteSize,
    /// Local store size above which an alert is raised.
    pub local_alarm_bytes: ByteSize,
    /// Monthly cost limit for replicas. Empty means no limit.
    pub cost_ceiling: String,
}

impl CapacityConfig {
    /// Returns the parsed cost limit, or `None` if there is none.
    ///
    /// # Errors
    /// Returns a message with the expected format if the amount does not parse.
    pub fn ceiling(&self) -> Result<Option<Micros>, String> {
        let text = self.cost_ceiling.trim();
        if text.is_empty() {
            return Ok(None);
        }
        let invalid =
            || format!("capacity.cost_ceiling = \"{text}\": expected an amount such as \"12.50\"");
        Micros::parse(text).map(Some).ok_or_else(invalid)
    }
}

impl Default for CapacityConfig {
    fn default() -> Self {
        Self {
            alarm_bytes: ByteSize(50_000_000_000),
            local_alarm_bytes: ByteSize(100_000_000_000),
            cost_ceiling: String::new(),
        }
    }
}

/// The settings that can change without a remount: these sections, except for the timeouts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimeSettings {
    /// The `[replication]` section.
    pub replication: ReplicationConfig,
    /// The `[capacity]` section.
    pub capacity: CapacityConfig,
}

impl RuntimeSettings {
    /// Returns whether `key`, given as `section.key`, can change without a remount.
    #[must_use]
    pub fn has(key: &str) -> bool {
        let key = keyword(key);
        let is_deadline = key.ends_with("_deadline_s");
        (key.starts_with("replication.") && !is_deadline) || key.starts_with("capacity.")
    }
}
