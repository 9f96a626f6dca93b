//! Replication policies: how many replicas a content has, where they are, and what an
//! acknowledgement waits for.
//!
//! This file defines [`Policy`] and its parts. `text` and `syntax` parse and print the text form,
//! `book` resolves the rules on files and directories into effective policies, and `assign` applies
//! them to contents. `conflicts` finds the rules that a change would invalidate, and `backends`
//! handles the backends that a policy names.

pub(super) mod assign;
pub(super) mod backends;
pub(super) mod book;
mod conflicts;
pub(super) mod syntax;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairnfs_base::types::BackendId;
use cairnfs_base::types::macros::named_enum;
use serde::{Deserialize, Serialize};

named_enum! {
    /// The durability that `fsync` (or `close`) waits for before it returns.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Default)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    pub enum Level {
        /// Wait for the local disk only.
        LocalDurability = "LOCAL_DURABILITY",
        /// Wait for one replica besides the local one, if a backend is available.
        Single = "SINGLE",
        /// Wait for `max(min, target/2 + 1)` replicas.
        #[default]
        Quorum = "QUORUM",
        /// Wait for every selected backend.
        All = "ALL",
        /// Wait for the first tier's replicas. Later tiers are filled in order.
        Tiered = "TIERED",
        /// Wait for the first replica, then fill tier by tier up to the target.
        Progressive = "PROGRESSIVE",
    }
}

/// The kind of failure domain in which two replicas must differ to count separately. Replicas that
/// share a domain of the chosen kind count as one, even if their narrower domains differ.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default,
)]
#[serde(rename_all = "snake_case")]
pub enum Domain {
    /// A disk, bucket or account.
    #[default]
    Device = 0,
    /// A machine.
    Host = 1,
    /// A building or region.
    Site = 2,
    /// A storage provider.
    Provider = 3,
}

/// How to rank the backends that could accept a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Default)]
#[serde(rename_all = "snake_case")]
pub enum Strategy {
    /// Spread replicas in proportion to free space.
    #[default]
    Balanced,
    /// Prefer the backend with the best measured speed.
    Performance,
    /// Prefer the lowest cost of storing the data and reading it back.
    Cost,
    /// Prefer the lowest priority number in the backend settings.
    Priority,
    /// Place large contents by free space and small ones by speed.
    Size,
    /// Spread replicas in proportion to the policy's weights.
    Custom,
}

/// The event from which a tier rule measures age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Default)]
#[serde(rename_all = "snake_case")]
pub enum TierClock {
    /// The content's creation.
    #[default]
    Age,
    /// The content's last read.
    Access,
}

/// A requirement for replicas in one tier of backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TierRule {
    /// Tier name from the backend settings, such as `ssd`, `disk`, `cloud` or `archive`.
    pub tier: String,
    /// Number of distinct replicas required in the tier.
    pub copies: u8,
    /// Age at which the rule starts to apply.
    #[serde(with = "text::age")]
    pub after: Duration,
    /// Age at which the rule stops applying; `None` for never.
    #[serde(with = "text::age_or_none")]
    pub until: Option<Duration>,
    /// The event from which age is measured.
    pub by: TierClock,
}

/// The system call that waits for replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Default)]
#[serde(rename_all = "snake_case")]
pub enum WaitOn {
    /// Both `close` and `fsync` wait.
    #[default]
    Close,
    /// Only `fsync` waits.
    Fsync,
}

/// Behavior when too few backends are reachable to meet the level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Default)]
#[serde(rename_all = "snake_case")]
pub enum OnDegraded {
    /// Acknowledge once the local copy is durable, and queue the remaining replicas.
    #[default]
    Queue,
    /// Fail the call with `EIO`.
    Fail,
}

/// A replication policy: the number and placement of replicas, and what an acknowledgement waits
/// for. The text form is described in `src/docs/reference/formats.md`, "Policies in text form".
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Policy {
    /// Minimum number of replicas. Having fewer raises an alarm.
    pub min: u8,
    /// Desired number of replicas.
    pub target: u8,
    /// Maximum number of replicas. Any excess is released.
    pub max: u8,
    /// Durability required before a write is acknowledged.
    pub level: Level,
    /// The system call that waits for the level.
    pub wait_on: WaitOn,
    /// Behavior when too few backends are reachable.
    pub on_degraded: OnDegraded,
    /// Kind of failure domain that replicas must not share.
    pub distinct: Domain,
    /// Ranking of backends for new replicas.
    pub strategy: Strategy,
    /// Weights for [`Strategy::Custom`]. The default is 1; a backend with weight 0 gets no replica.
    pub weights: BTreeMap<BackendId, u32>,
    /// Backends that are chosen before the others.
    pub prefer: BTreeSet<BackendId>,
    /// Backends that get no replica. Their existing replicas are moved elsewhere.
    pub exclude: BTreeSet<BackendId>,
    /// Replica requirements per tier, first tier first. If empty, any backend is eligible.
    pub tiers: Vec<TierRule>,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            min: 2,
            target: 3,
            max: 5,
            level: Level::Quorum,
            wait_on: WaitOn::Close,
            on_degraded: OnDegraded::Queue,
            distinct: Domain::Device,
            strategy: Strategy::Balanced,
            weights: BTreeMap::new(),
            prefer: BTreeSet::new(),
            exclude: BTreeSet::new(),
            tiers: Vec::new(),
        }
    }
}

/// Error returned for text that is not a valid policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
// The reason quotes the input, so replace control characters to keep the error on one line.
#[error("policy `{text}`: {}", .reason.replace(char::is_control, "?"))]
pub struct InvalidPolicy {
    /// The rejected text.
    pub text: String,
    /// The problem and how to correct it.
    pub reason: String,
}

/// The durability that a write achieved, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum WriteResult {
    /// The target number of replicas exists.
    TargetAchieved,
    /// The replicas that the level requires exist.
    QuorumAchieved,
    /// Fewer replicas exist than the level requires.
    BelowQuorum,
    /// Only the local copy exists.
    NoReplication,
}

impl Policy {
    /// Returns what applies to the writes of an ignored file, whatever the rules around it say.
    #[must_use]
    pub fn of_ignored_files() -> Self {
        let level = Level::LocalDurability;
        Self { min: 1, target: 1, max: 1, level, wait_on: WaitOn::Fsync, ..Self::default() }
    }

    /// Returns the number of replicas that an acknowledgement waits for when `selected` locations
    /// are selected. Both numbers include the local store if `local_counts` is set, that is, unless
    /// it is a cache. `SINGLE` means one location besides the local disk, if there is one.
    #[must_use]
    pub fn copies_to_wait_for(&self, selected: usize, local_counts: bool) -> usize {
        match self.level {
            Level::LocalDurability => usize::from(local_counts),
            Level::Progressive => 1,
            Level::Single => (1 + usize::from(local_counts)).min(selected.max(1)),
            Level::Quorum => usize::from(self.min.max(self.target / 2 + 1)),
            Level::All => selected.max(1),
            // The first tier's replicas, on any of its backends.
            Level::Tiered => self.tiers.first().map_or(1, |tier| usize::from(tier.copies).max(1)),
        }
    }
}
