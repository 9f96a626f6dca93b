//! Responses that list replication policies and explain the policy of a path.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::protocol::request::Request;
use crate::replication::{BackendState, ReplicationStatus};

/// Returns the policy of a path, a named policy, or the volume's policy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ShowPolicy {
    /// The path whose policy is returned.
    pub path: Option<Vec<u8>>,
    /// The named policy to return. Takes precedence over `path`.
    pub name: Option<String>,
}

impl Request for ShowPolicy {
    const NAME: &'static str = "policy_show";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Creates or changes a named policy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DefinePolicy {
    /// Name of the policy.
    pub name: String,
    /// The policy in text form.
    pub text: String,
}

impl Request for DefinePolicy {
    const NAME: &'static str = "policy_define";
    type Response = serde_json::Value;
}

/// Lists the named policies.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ListPolicies {}

impl Request for ListPolicies {
    const NAME: &'static str = "policy_list";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Removes a named policy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RemovePolicy {
    /// Name of the policy.
    pub name: String,
}

impl Request for RemovePolicy {
    const NAME: &'static str = "policy_remove";
    type Response = serde_json::Value;
}

/// Explains a path's policy: the source of each rule, and the resulting placement.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ExplainPolicy {
    /// The path to explain.
    pub path: Vec<u8>,
}

impl Request for ExplainPolicy {
    const NAME: &'static str = "policy_explain";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Sets the policy of a path or of the volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SetPolicy {
    /// The path to change, or `None` for the volume's policy.
    pub path: Option<Vec<u8>>,
    /// The policy in text form. For a path, it may start with a policy name, and an empty
    /// string restores inheritance.
    pub text: String,
    /// Only reports what would change. Supported only for the volume's policy.
    #[serde(default)]
    pub dry_run: bool,
}

impl Request for SetPolicy {
    const NAME: &'static str = "policy_set";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        self.dry_run
    }
}

/// The volume's default policy and its named policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Policies {
    /// The default policy.
    pub volume: String,
    /// The named policies.
    pub policies: Vec<NamedPolicy>,
    /// Policy names that are in use but not defined.
    pub undefined: Vec<String>,
}

/// A named policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NamedPolicy {
    /// Name of the policy.
    pub name: String,
    /// The definition as written.
    pub text: String,
    /// The full policy, including inherited options.
    pub policy: String,
}

/// Explains a path's policy: the source of each rule, and the resulting placement.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    /// The path being explained.
    pub path: String,
    /// File type, such as `file` or `directory`.
    pub kind: String,
    /// The effective policy.
    pub policy: String,
    /// The effective policy's options as structured values.
    pub values: Value,
    /// The applicable rules, from the volume's default down to the path's own.
    pub rules: Vec<Rule>,
    /// Each policy option and the last rule that set it.
    pub parts: Vec<Part>,
    /// The file's current content. Null for other entries.
    pub content: Option<ExplainedContent>,
    /// Whether this is an empty file, which has no blocks.
    pub empty: bool,
    /// All storage locations, starting with the local store.
    pub places: Vec<ExplainedPlace>,
    /// Backends that the policy names but the volume does not have.
    pub unknown: Vec<String>,
    /// The replicas that `fsync` waits for.
    pub wait: ExplainedWait,
    /// Replication status of the file.
    #[schema(value_type = Option<String>)]
    pub status: Option<ReplicationStatus>,
    /// The number of distinct good replicas, and the target number.
    pub copies: Option<(u64, u64)>,
    /// Describes the missing replicas and the cause. Empty if none are missing.
    pub missing: String,
    /// Cost of this file's replicas and of the whole volume.
    pub cost: ExplainedCost,
}

/// A policy rule that applies to a path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rule {
    /// The path or configuration source that sets the rule.
    pub from: String,
    /// The rule as written.
    pub text: String,
    /// The named policy that the rule refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Definition of that named policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub definition: Option<String>,
    /// The reason that the rule cannot be applied, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// One option of a policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Part {
    /// Option name, such as `min` or `target`.
    pub part: String,
    /// Effective value.
    pub value: String,
    /// Source of the rule that set the value.
    pub from: String,
}

/// A file's content and the policies that apply to it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ExplainedContent {
    /// Root CID.
    pub cid: String,
    /// Number of files with this content.
    pub files: u64,
    /// The policies of those files.
    pub asked_by: Vec<Value>,
    /// The effective policy, combined from all of them.
    pub policy: String,
    /// Replica count relative to that policy.
    pub pin: String,
}

/// A storage location and its role in the placement.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ExplainedPlace {
    /// Id of the backend, or `local`.
    pub id: String,
    /// Health of the backend. Null for the local store.
    #[schema(value_type = Option<String>)]
    pub state: Option<BackendState>,
    /// Failure domain.
    pub domain: String,
    /// Storage tier, if any.
    pub tier: Option<String>,
    /// Whether the policy prefers this location.
    pub preferred: bool,
    /// Whether the policy excludes this location.
    pub excluded: bool,
    /// Whether the location will hold a good replica once the planned work completes.
    pub chosen: bool,
    /// The reason that the location was not chosen.
    pub why_not: String,
    /// The work planned for this location.
    pub steps: Vec<Step>,
    /// The existing replica, whether good or bad.
    pub copy: Option<Value>,
}

/// A job planned for a location.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Step {
    /// Number of rounds of other work that precede this job.
    pub round: u64,
    /// Job type: `send`, `repair`, `verify`, `audit` or `release`.
    pub job: String,
}

/// The replicas that `fsync` waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExplainedWait {
    /// Number of replicas required, including the local one unless the local store is a cache.
    pub copies: u64,
    /// Number of those replicas that exist.
    pub have: Option<u64>,
    /// Human-readable description.
    pub text: String,
}

/// Cost estimates based on the backends' configured prices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExplainedCost {
    /// Monthly cost of the file's chosen replicas.
    pub per_month: String,
    /// One-time cost of creating the missing replicas.
    pub once: String,
    /// Projected cost of the volume for the current month.
    pub volume_forecast: String,
    /// The configured monthly cost ceiling, if any.
    pub ceiling: Option<String>,
    /// Whether the cost exceeds the ceiling.
    pub above: bool,
}
