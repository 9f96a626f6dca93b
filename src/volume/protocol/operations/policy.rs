//! Requests and responses of `cairn policy`.
//!
//! A policy says how many replicas a file gets, where they go, and what a write waits for. The
//! volume has a default policy, and a rule on a path overrides it for the tree below that path.
//! Policies travel in their text form, such as `min=1,target=2`. They are enforced per pin.

pub mod ignore;

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{FileKind, counted};
use cairnfs_metadata::{CopyRecord, PinState};
use cairnfs_replication::{BackendState, Policy, ReplicationStatus};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::{Request, request};

/// Returns the policy of a path, a named policy, or the volume's policy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShowPolicy {
    /// The path whose policy is returned.
    pub path: Option<Vec<u8>>,
    /// The named policy to return. Takes precedence over `path`.
    pub name: Option<String>,
}

request!(ShowPolicy, "policy_show", ShownPolicy, read_only);

/// Creates or changes a named policy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DefinePolicy {
    /// Name of the policy.
    pub name: String,
    /// The policy in text form.
    pub text: String,
}

request!(DefinePolicy, "policy_define", DefinedPolicy);

/// Lists the named policies.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListPolicies {}

request!(ListPolicies, "policy_list", Policies, read_only);

/// Removes a named policy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemovePolicy {
    /// Name of the policy.
    pub name: String,
}

request!(RemovePolicy, "policy_remove", RemovedPolicy);

/// Explains a path's policy: the source of each rule, and the resulting placement.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExplainPolicy {
    /// The path to explain.
    pub path: Vec<u8>,
}

request!(ExplainPolicy, "policy_explain", PolicyExplanation, read_only);

/// Sets the policy of a path or of the volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetPolicy {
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
    type Response = PolicyChange;

    fn validate(&self) -> Result<()> {
        if self.dry_run && self.path.is_some() {
            return Err(usage("only a change to the volume's own policy can be previewed"));
        }
        Ok(())
    }

    fn is_read_only(&self) -> bool {
        self.dry_run
    }
}

/// What a policy text is meant for.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyScope {
    Volume,
    /// A file or directory tree.
    Path(Vec<u8>),
    /// A named policy.
    Name(String),
}

/// Predicts the effect of a [`SetPolicy`] or a [`DefinePolicy`], and changes nothing. It fails if
/// that request would.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreviewPolicy {
    pub scope: PolicyScope,
    /// The policy in text form.
    pub text: String,
}

request!(PreviewPolicy, "policy_preview", PolicyPreview, read_only);

/// The response to [`ShowPolicy`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ShownPolicy {
    /// The name, for a named policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The definition as written, for a named policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The full policy, including inherited options.
    pub policy: String,
    /// The policy's options.
    pub values: Policy,
}

/// The response to [`DefinePolicy`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DefinedPolicy {
    /// Name of the policy.
    pub name: String,
    /// The definition as written.
    pub text: String,
    /// The full policy, including inherited options.
    pub policy: String,
    /// Whether the name was already defined.
    pub changed: bool,
    /// Number of pins that were replanned.
    pub contents_considered: u64,
    /// Backends that the policy names but the volume does not have.
    pub unknown_backends: Vec<String>,
    /// Present if the backends cannot meet the policy's target: why, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmet_target: Option<String>,
}

/// The result of removing a named policy.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RemovedPolicy {
    /// Name of the removed policy.
    pub name: String,
}

/// The response to [`SetPolicy`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub enum PolicyChange {
    Preview(PolicyPreview),
    Path(PathPolicyChange),
    /// Last, because the other variants also have its fields.
    Volume(VolumePolicyChange),
}

/// The effect that changing a policy would have.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PolicyPreview {
    /// Always true.
    pub dry_run: bool,
    /// The proposed policy.
    pub policy: String,
    /// Number of pins evaluated.
    pub contents: u64,
    /// Their states under the current policy.
    pub before: PinStateCounts,
    /// Their states under the proposed policy.
    pub after: PinStateCounts,
    /// Number of replicas to create.
    pub copies_to_make: u64,
    /// Total size of those replicas.
    pub bytes_to_send: u64,
    /// Number of replicas to release.
    pub copies_to_give_up: u64,
    /// Number of files that are on a backend now, and would be on none.
    #[serde(default)]
    pub files_leaving_backends: u64,
    /// The paths of a few of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths_leaving_backends: Vec<String>,
    /// The definition that would be replaced, for a named policy that has another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<String>,
    /// Present if the backends cannot meet the policy's target: why, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmet_target: Option<String>,
}

impl PolicyPreview {
    /// Says how many files would lose their last copy on a backend, if any would.
    pub fn last_copy_warning(&self) -> Option<String> {
        (self.files_leaving_backends > 0).then(|| {
            format!(
                "{} would lose the last copy on a backend, and could not be recovered after a loss \
                 of this machine's disk",
                counted(self.files_leaving_backends, "file", "files")
            )
        })
    }
}

/// Number of pins in each [`PinState`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PinStateCounts {
    /// Pins with fewer replicas than their minimum.
    pub below_min: u64,
    /// Pins that meet their minimum but not their target.
    pub below_target: u64,
    /// Pins that meet their target.
    pub at_target: u64,
    /// Pins with more replicas than their maximum.
    pub over_max: u64,
}

/// The result of setting a path's policy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PathPolicyChange {
    /// The path that was changed.
    pub path: String,
    /// Its effective policy.
    pub policy: String,
    /// The rule as written; empty if the path inherits its policy.
    pub set: String,
    /// Number of pins to which the policy was applied.
    pub contents: u64,
    /// Backends that the policy names but the volume does not have.
    pub unknown_backends: Vec<String>,
    /// Present if a backend has stopped getting every file: which one, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Present if the backends cannot meet the policy's target: why, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmet_target: Option<String>,
}

/// The result of changing the volume's policy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VolumePolicyChange {
    /// The policy that applies instead, because of a rule on the root directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root_policy: Option<String>,
    /// The new policy.
    pub policy: String,
    /// Number of pins to which the policy was applied.
    pub contents: u64,
    /// Present if a backend has stopped getting every file: which one, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Present if the backends cannot meet the policy's target: why, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmet_target: Option<String>,
}

/// Explains a path's policy: the source of each rule, and the resulting placement.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = Explanation)]
pub struct PolicyExplanation {
    /// The path being explained.
    pub path: String,
    /// File type, such as `file` or `directory`.
    #[schema(value_type = String)]
    pub kind: FileKind,
    /// The effective policy.
    pub policy: String,
    /// The effective policy's options as structured values.
    #[schema(value_type = serde_json::Value)]
    pub values: Policy,
    /// The applicable rules, from the volume's default down to the path's own.
    pub rules: Vec<AppliedRule>,
    /// Each policy option and the last rule that set it.
    pub parts: Vec<Part>,
    /// The file's current content. Null for other entries.
    pub content: Option<ContentPolicies>,
    /// Whether this is an empty file, which has no blocks.
    pub empty: bool,
    /// All storage locations, starting with the local store.
    pub places: Vec<Placement>,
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
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = Rule)]
pub struct AppliedRule {
    /// The path or configuration source that sets the rule.
    pub from: String,
    /// The rule as written.
    pub text: String,
    /// `None` for the rules of the volume and the mount.
    #[serde(flatten)]
    #[schema(value_type = PathRule)]
    pub on_path: Option<PathRule>,
}

/// The fields that only a rule on a path has.
// Each must be present, even if `null`, so that other rules do not decode as this type.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PathRule {
    /// The named policy that the rule refers to.
    #[serde(deserialize_with = "Option::deserialize")]
    pub name: Option<String>,
    /// Definition of that named policy.
    #[serde(deserialize_with = "Option::deserialize")]
    pub definition: Option<String>,
    /// The reason that the rule cannot be applied, if any.
    #[serde(deserialize_with = "Option::deserialize")]
    pub problem: Option<String>,
}

/// A file's content and the policies that apply to it.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = ExplainedContent)]
pub struct ContentPolicies {
    /// Root CID.
    pub cid: String,
    /// Number of files with this content.
    pub files: u64,
    /// The policies of those files.
    pub asked_by: Vec<PolicyReference>,
    /// The effective policy, combined from all of them.
    pub policy: String,
    /// Replica count relative to that policy.
    #[schema(value_type = String)]
    pub pin: PinState,
}

/// A policy that a pin refers to.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PolicyReference {
    /// Number of the policy; 0 is the volume's.
    pub number: u32,
    /// The rules that the number stands for, if it is known.
    pub rules: Option<String>,
}

/// A storage location and its role in the placement.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = ExplainedPlace)]
pub struct Placement {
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
    #[schema(value_type = Option<serde_json::Value>)]
    pub copy: Option<CopyRecord>,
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::protocol::request::{decode, encode};

    #[test]
    fn rules_keep_null_and_absent_keys() {
        let wire = json!([
            { "from": "cairn.toml", "text": "min=1" },
            { "from": "/a", "text": "min=2", "name": null, "definition": null, "problem": null },
        ]);
        let rules: Vec<AppliedRule> = decode(wire.clone()).unwrap();
        assert_eq!(encode(&rules).unwrap(), wire);
    }
}
