//! Responses that list replication policies and explain the policy of a path.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::replication::{BackendState, ReplicationStatus};

/// The volume's policy and the named ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Policies {
    /// The volume's own.
    pub volume: String,
    /// Those with a name.
    pub policies: Vec<NamedPolicy>,
    /// Names that are used and not defined.
    pub undefined: Vec<String>,
}

/// A policy with a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NamedPolicy {
    /// Its name.
    pub name: String,
    /// As it was defined.
    pub text: String,
    /// With what it leaves out.
    pub policy: String,
}

/// Which rule comes from where, and what became of them.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    /// Of what.
    pub path: String,
    /// `file`, `directory`, ...
    pub kind: String,
    /// The policy that holds.
    pub policy: String,
    /// Its parts as values.
    pub values: Value,
    /// From the volume's own down to the path's own.
    pub rules: Vec<Rule>,
    /// Each part, with the last rule that made it so.
    pub parts: Vec<Part>,
    /// What a file has now; null for others.
    pub content: Option<ExplainedContent>,
    /// It is an empty file, which has no blocks.
    pub empty: bool,
    /// All places, the local store first.
    pub places: Vec<ExplainedPlace>,
    /// Backends that the policy names and the volume does not have.
    pub unknown: Vec<String>,
    /// What an fsync waits for.
    pub wait: ExplainedWait,
    /// Where the replication of the content is.
    #[schema(value_type = Option<String>)]
    pub status: Option<ReplicationStatus>,
    /// Distinct good copies, and how many are wanted.
    pub copies: Option<(u64, u64)>,
    /// What is missing and why; empty when nothing is.
    pub missing: String,
    /// What its copies cost, and all.
    pub cost: ExplainedCost,
}

/// A rule on the way to a path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rule {
    /// Where it is set.
    pub from: String,
    /// What it says.
    pub text: String,
    /// The named policy in it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// What that stands for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub definition: Option<String>,
    /// Why it does not hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A part of a policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Part {
    /// `min`, `target`, ...
    pub part: String,
    /// Its value.
    pub value: String,
    /// The rule that made it so.
    pub from: String,
}

/// A content, as policies see it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ExplainedContent {
    /// Its root.
    pub cid: String,
    /// Files that have it.
    pub files: u64,
    /// What these ask for.
    pub asked_by: Vec<Value>,
    /// What holds for it, after all of them.
    pub policy: String,
    /// Where it stands.
    pub pin: String,
}

/// A place, as a policy sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ExplainedPlace {
    /// Which.
    pub id: String,
    /// Its health; null for the local store.
    #[schema(value_type = Option<String>)]
    pub state: Option<BackendState>,
    /// What it fails with.
    pub domain: String,
    /// Its tier.
    pub tier: Option<String>,
    /// The policy prefers it.
    pub preferred: bool,
    /// The policy excludes it.
    pub excluded: bool,
    /// It has a good copy when all that is planned is done.
    pub chosen: bool,
    /// Why it has none then.
    pub why_not: String,
    /// What is done there for that.
    pub steps: Vec<Step>,
    /// Its copy, good or bad.
    pub copy: Option<Value>,
}

/// Work that is to come at a place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Step {
    /// Rounds of other work that come before it.
    pub round: u64,
    /// `send`, `repair`, `verify`, `audit` or `release`.
    pub job: String,
}

/// What an fsync waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExplainedWait {
    /// Copies, the local one among them where that is a copy.
    pub copies: u64,
    /// Of these, how many there are.
    pub have: Option<u64>,
    /// In words.
    pub text: String,
}

/// Money, by the backends' prices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExplainedCost {
    /// The chosen copies of the content, a month.
    pub per_month: String,
    /// To make those that are missing.
    pub once: String,
    /// Of the volume in the running month, if it goes on so.
    pub volume_forecast: String,
    /// What that may be.
    pub ceiling: Option<String>,
    /// It is above it.
    pub above: bool,
}
