//! `[replication]` and `[capacity]`, most of which can change without a remount.

use serde::{Deserialize, Serialize};

use crate::backends::Micros;
use crate::types::ByteSize;

/// Longer times than ten years are a mistake, and in sums they would be none.
const MAX_SECONDS: u64 = 10 * 366 * 86_400;

/// `[replication]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ReplicationConfig {
    /// What is lost is made anew, looked for and collected without being asked.
    pub automatic: bool,
    /// Seconds of one call.
    pub call_deadline_s: u64,
    /// Seconds of a wait for a level.
    pub level_deadline_s: u64,
    /// Seconds between probes of backends that are up.
    pub probe_interval_s: u64,
    /// Seconds between probes of backends that are away.
    pub retry_interval_s: u64,
    /// Seconds away after which copies stop counting.
    pub grace_s: u64,
    /// Seconds between two looks at all contents.
    pub check_interval_s: u64,
    /// Seconds for which a proof lets another copy go.
    pub proof_age_s: u64,
    /// Days in which every copy is read back.
    pub scrub_days: u64,
    /// Bytes a second that are read back at most.
    pub scrub_bytes_per_second: ByteSize,
    /// Contents of each place that are proven each day besides; 0: none.
    pub sample_contents: u64,
    /// Seconds for which a proof stands for a content that is written again.
    pub dedup_proof_s: u64,
    /// Seconds between collections of a backend; 0: none by itself.
    pub collect_interval_s: u64,
    /// Seconds that what nothing needs stays on a backend at least.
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
            proof_age_s: 86_400,
            scrub_days: 30,
            scrub_bytes_per_second: ByteSize(64 << 20),
            sample_contents: 64,
            dedup_proof_s: 604_800,
            collect_interval_s: 86_400,
            collect_grace_s: 86_400,
        }
    }
}

impl ReplicationConfig {
    /// # Errors
    /// What to write.
    pub fn check(&self) -> Result<(), String> {
        let times = [
            ("call_deadline_s", self.call_deadline_s, 1),
            ("level_deadline_s", self.level_deadline_s, 1),
            ("probe_interval_s", self.probe_interval_s, 1),
            ("retry_interval_s", self.retry_interval_s, 1),
            ("grace_s", self.grace_s, 0),
            ("check_interval_s", self.check_interval_s, 1),
            ("proof_age_s", self.proof_age_s, 1),
            ("scrub_days", self.scrub_days.saturating_mul(86_400), 1),
            ("dedup_proof_s", self.dedup_proof_s, 0),
            ("collect_interval_s", self.collect_interval_s, 0),
            ("collect_grace_s", self.collect_grace_s, 0),
        ];
        for (name, seconds, least) in times {
            if seconds < least {
                return Err(format!("replication.{name} = 0: write at least 1"));
            }
            if seconds > MAX_SECONDS {
                return Err(format!("replication.{name}: write at most ten years"));
            }
        }
        if self.scrub_bytes_per_second.0 == 0 {
            let text =
                "replication.scrub_bytes_per_second = 0: write at least 1, or a long scrub_days";
            return Err(text.into());
        }
        Ok(())
    }
}

/// `[capacity]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CapacityConfig {
    /// Bytes of files that make an alarm.
    pub alarm_bytes: ByteSize,
    /// Bytes of the local store that make an alarm.
    pub local_alarm_bytes: ByteSize,
    /// What copies may cost a month; empty is no ceiling.
    pub cost_ceiling: String,
}

impl CapacityConfig {
    /// The ceiling; `None` when there is none.
    ///
    /// # Errors
    /// What to write.
    pub fn ceiling(&self) -> Result<Option<Micros>, String> {
        let text = self.cost_ceiling.trim();
        if text.is_empty() {
            return Ok(None);
        }
        let wrong =
            || format!("capacity.cost_ceiling = \"{text}\": write an amount such as \"12.50\"");
        Micros::parse(text).map(Some).ok_or_else(wrong)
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

/// What holds at once when it is changed: all of these but the deadlines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Upkeep {
    /// `[replication]`.
    pub replication: ReplicationConfig,
    /// `[capacity]`.
    pub capacity: CapacityConfig,
}

impl Upkeep {
    /// Whether `section.key` is one of those.
    #[must_use]
    pub fn has(key: &str) -> bool {
        let deadline = key.ends_with("_deadline_s");
        (key.starts_with("replication.") && !deadline) || key.starts_with("capacity.")
    }
}
