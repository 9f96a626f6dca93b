//! `cairn policy explain`: the source of each rule of a path, and the resulting placement.
//!
//! A path's policy is built in steps: the volume's default, then the options of this mount, then
//! the rule of each ancestor that has one, from the root down. A later step overrides the earlier
//! ones. The explanation lists the steps, and which of them decided each option.

use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{Cid, FileKind, printable_path};
use cairnfs_metadata::ContentRecord;
use cairnfs_replication::{self as replication, Policy, split_rule};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::{resolve, vfs_failure};
use cairnfs_volume::protocol::operations::policy::{
    AppliedRule, ContentPolicies, ExplainPolicy, ExplainedCost, ExplainedWait, Part, PathRule,
    Placement, PolicyExplanation, PolicyReference, Step,
};

use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<ExplainPolicy>()];

/// A rule, and the policy that results from it and from the rules before it.
struct RuleStep {
    rule: AppliedRule,
    policy: Policy,
}

impl Operation for ExplainPolicy {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<PolicyExplanation> {
        let (ino, path) = resolve(volume, &self.path)?;
        let info = volume.vfs.info(ino).map_err(|e| vfs_failure(e, &path))?;
        let path_rules = volume.vfs.rules_at(ino).map_err(|e| vfs_failure(e, &path))?;
        let policies = volume.replicator.policies();
        let default = volume.policy.read().clone();
        let base = default.overridden_by(&volume.policy_override).map_err(failed)?;
        let rule_texts: Vec<String> = path_rules.iter().map(|(_, rule)| rule.clone()).collect();
        let resolved = policies.resolve(&base, &rule_texts);

        let mut steps = volume_steps(volume, default, base);

        let definitions = policies.definitions();
        for ((ancestor, text), (policy, problem)) in path_rules.iter().zip(&resolved.steps) {
            let from = volume.namespace.path_of(*ancestor)?.unwrap_or_default();
            let (name, _) = split_rule(text);
            let definition = name.and_then(|name| definitions.get(name));
            let on_path = Some(PathRule {
                name: name.map(str::to_owned),
                definition: definition.map(|definition| definition.text.clone()),
                problem: problem.clone(),
            });
            let rule = AppliedRule { from: printable_path(&from), text: text.clone(), on_path };
            steps.push(RuleStep { rule, policy: policy.clone() });
        }

        let plan = volume
            .replicator
            .explain(info.inode.content.as_ref().zip(info.content.as_ref()), &resolved.policy)?;
        let content =
            info.content.as_ref().map(|record| content_policies(volume, &info.link.cid, record));

        let unknown = plan.unknown.iter().filter(|id| !policies.has_successor(id));
        Ok(PolicyExplanation {
            path,
            kind: info.inode.kind,
            policy: resolved.policy.to_string(),
            values: resolved.policy,
            parts: source_of_each_option(&steps),
            rules: steps.into_iter().map(|step| step.rule).collect(),
            content,
            empty: info.inode.kind == FileKind::File && info.content.is_none(),
            places: plan.places.into_iter().map(placement).collect(),
            unknown: unknown.map(ToString::to_string).collect(),
            wait: ExplainedWait {
                copies: plan.wait.copies as u64,
                have: plan.wait.have.map(|have| have as u64),
                text: plan.wait.text,
            },
            status: plan.status,
            copies: plan.copies.map(|(good, target)| (good as u64, target as u64)),
            missing: plan.missing,
            cost: ExplainedCost {
                per_month: plan.cost.per_month,
                once: plan.cost.once,
                volume_forecast: plan.cost.volume_forecast,
                ceiling: plan.cost.ceiling,
                above: plan.cost.above,
            },
        })
    }
}

/// Returns the steps that precede the rules on paths: the `default` policy of the volume, then any
/// options of this mount, which result in `base`.
fn volume_steps(volume: &Volume, default: Policy, base: Policy) -> Vec<RuleStep> {
    let volume_rule = |from: &str, text| AppliedRule { from: from.to_owned(), text, on_path: None };
    let rule = volume_rule("cairn.toml", default.to_string());
    let mut steps = vec![RuleStep { rule, policy: default }];
    if !volume.policy_override.is_empty() {
        let rule = volume_rule("options of this mount", volume.policy_override.clone());
        steps.push(RuleStep { rule, policy: base });
    }
    steps
}

/// Describes the policies of all files that have the content `root`.
fn content_policies(volume: &Volume, root: &Cid, record: &ContentRecord) -> ContentPolicies {
    /// A content refers to its policies by number. This one stands for the volume's own policy.
    const VOLUME_POLICY: u32 = 0;

    let policies = volume.replicator.policies();
    let numbers = if record.policies.is_empty() { &[VOLUME_POLICY][..] } else { &record.policies };
    let reference = |&number| PolicyReference { number, rules: policies.expression_of(number) };
    ContentPolicies {
        cid: root.to_string(),
        files: record.refs,
        asked_by: numbers.iter().map(reference).collect(),
        policy: policies.of(&record.policies).to_string(),
        pin: record.pin,
    }
}

fn placement(location: replication::ExplainedLocation) -> Placement {
    let steps = location
        .steps
        .iter()
        .map(|step| Step { round: step.round as u64, job: step.job.to_owned() });

    Placement {
        id: location.id.to_string(),
        steps: steps.collect(),
        state: location.state,
        domain: location.domain,
        tier: location.tier,
        preferred: location.preferred,
        excluded: location.excluded,
        chosen: location.chosen,
        why_not: location.why_not,
        copy: location.copy,
    }
}

/// Returns the last rule that set each policy option.
fn source_of_each_option(steps: &[RuleStep]) -> Vec<Part> {
    let mut parts = Policy::default().parts().map(|(key, value)| Part {
        part: key.to_owned(),
        value,
        from: "built in".to_owned(),
    });
    for RuleStep { rule, policy } in steps {
        // A named policy sets every option.
        let is_named = rule.on_path.as_ref().is_some_and(|rule| rule.definition.is_some());
        for (part, (_, value)) in parts.iter_mut().zip(policy.parts()) {
            if part.value != value || sets_option(&rule.text, &part.part) || is_named {
                part.value = value;
                part.from.clone_from(&rule.from);
            }
        }
    }

    parts.into()
}

/// Returns whether the rule `text`, a list such as `min=1,max=2`, assigns the option `key`.
fn sets_option(text: &str, key: &str) -> bool {
    text.split(',').filter_map(|part| part.split_once('=')).any(|(name, _)| name.trim() == key)
}
