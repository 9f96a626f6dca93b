//! `cairn policy`: shows, sets, lists and removes replication policies.
//!
//! The volume has a default policy and any number of named policies, which `cairn.toml` stores. A
//! path can have a rule of its own, which is stored in its inode and applies to the tree below it.
//! After a change, the replicator plans the affected pins again.

use std::collections::BTreeMap;

use cairnfs_base::types::Ino;
use cairnfs_base::types::error::{Error, Result, busy, failed, not_found, usage};
use cairnfs_metadata::EventKind;
use cairnfs_replication::{
    InvalidPolicy, Policy, PolicyBook, canonical_rule, check_definition, split_rule,
};
use cairnfs_vfs::VfsError;
use cairnfs_volume::config::Config;
use cairnfs_volume::lookup::{resolve, vfs_failure};
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::policy::{
    DefinePolicy, DefinedPolicy, ListPolicies, NamedPolicy, PathPolicyChange, Policies,
    PolicyChange, PolicyPreview, PolicyScope, PreviewPolicy, RemovePolicy, RemovedPolicy,
    SetPolicy, ShowPolicy, ShownPolicy, VolumePolicyChange,
};
use cairnfs_volume::settings::policy_fingerprint;
use cairnfs_volume::{Volume, record_event};

use super::preview::{preview_policies, preview_rule, unmet_target};
use super::single_files;
use crate::backend::shares::{self, PartialBackends};
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[
    register::<ShowPolicy>(),
    register::<SetPolicy>(),
    register::<DefinePolicy>(),
    register::<PreviewPolicy>(),
    register::<ListPolicies>(),
    register::<RemovePolicy>(),
];

impl Operation for ShowPolicy {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<ShownPolicy> {
        if let Some(name) = &self.name {
            return show_named(volume, name);
        }
        let (ino, path) = resolve(volume, self.path.as_deref().unwrap_or_default())?;
        let policy = volume.vfs.policy_of(ino).map_err(|e| vfs_failure(e, &path))?;
        Ok(ShownPolicy { name: None, text: None, policy: policy.to_string(), values: policy })
    }
}

impl Operation for SetPolicy {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<PolicyChange> {
        match &self.path {
            Some(path) => set_path(volume, path, &self.text, progress).map(PolicyChange::Path),
            None if self.dry_run => preview(volume, &PolicyScope::Volume, &self.text, progress)
                .map(PolicyChange::Preview),
            None => set_volume(volume, &self.text, progress).map(PolicyChange::Volume),
        }
    }
}

impl Operation for DefinePolicy {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<DefinedPolicy> {
        define(volume, &self.name, &self.text)
    }
}

impl Operation for PreviewPolicy {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<PolicyPreview> {
        preview(volume, &self.scope, &self.text, progress)
    }
}

impl Operation for ListPolicies {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Policies> {
        let definitions = volume.replicator.policies().definitions();
        let policies = definitions.into_iter().map(|(name, definition)| NamedPolicy {
            name,
            text: definition.text,
            policy: definition.policy.to_string(),
        });

        let default = volume.policy.read().to_string();
        Ok(Policies {
            volume: default,
            policies: policies.collect(),
            undefined: volume.vfs.undefined_policies(),
        })
    }
}

impl Operation for RemovePolicy {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<RemovedPolicy> {
        remove(volume, &self.name)?;
        Ok(RemovedPolicy { name: self.name })
    }
}

/// Converts an error of the VFS. An invalid rule is reported as a usage error.
pub(crate) fn rule_failure(error: VfsError, path: &str) -> Error {
    match error {
        VfsError::InvalidPolicy(text) => usage(text),
        error => vfs_failure(error, path),
    }
}

/// Fails if `policy` excludes a voting store: a cluster node's own disk, which must hold every
/// file.
fn refuse_excluded_voter(volume: &Volume, policy: &Policy) -> Result<()> {
    let voters = volume.registry.voting.newest_set().unwrap_or_default().voters;
    let Some(id) = voters.values().find(|id| policy.exclude.contains(id)) else { return Ok(()) };
    Err(usage(format!("cannot exclude \"{id}\": a voting store must hold every file"))
        .with_hint(format!("`cairn backend set {id} complete=0` ends its vote")))
}

fn progress_reporter(progress: Progress<'_>) -> impl FnMut(u64) {
    |done| progress(ProgressReport { what: "files updated".into(), done, total: None })
}

pub(crate) fn definitions_of(volume: &Volume) -> BTreeMap<String, String> {
    let definitions = volume.replicator.policies().definitions();
    definitions.into_iter().map(|(name, definition)| (name, definition.text)).collect()
}

/// Installs the default and named policies in the replicator and the checkpointer.
fn apply_policies(
    volume: &Volume,
    policy: &Policy,
    definitions: &BTreeMap<String, String>,
) -> Result<(), InvalidPolicy> {
    volume.replicator.policies().define(policy, definitions)?;
    volume.checkpointer.set_policies(policy.clone(), definitions.clone());
    Ok(())
}

/// Records that every pin has been planned with the current policies.
fn record_applied(volume: &Volume, policy: &Policy) -> Result<()> {
    volume
        .namespace
        .note_policies(policy_fingerprint(policy, &definitions_of(volume)))
        .map_err(failed)
}

/// The policies that `cairn.toml` stores.
pub(crate) struct VolumePolicies {
    /// The default policy.
    pub policy: Policy,
    /// The text of each named policy.
    pub definitions: BTreeMap<String, String>,
}

impl VolumePolicies {
    /// Returns the book that the volume would have with these policies.
    fn tried(&self, volume: &Volume) -> Result<PolicyBook> {
        volume.replicator.policies().tried(&self.policy, &self.definitions).map_err(usage)
    }

    /// Fails if these policies would invalidate the rule of a path.
    fn checked(self, volume: &Volume) -> Result<Self> {
        let objection = volume.replicator.objection_to_policies(&self.tried(volume)?);
        match objection? {
            Some(objection) => Err(usage(objection)),
            None => Ok(self),
        }
    }
}

/// Returns the volume's policy with the options in `text` applied, and the named policies. Fails if
/// a named policy or the rule of a path would be invalid on top of it.
pub(crate) fn changed_policy(volume: &Volume, text: &str) -> Result<VolumePolicies> {
    if let (Some(name), _) = split_rule(text) {
        return Err(usage(format!(
            "`{name}` is not key=value; a named policy applies to a path: run `cairn policy set \
             {name} PATH` (use the mount root for the whole volume)"
        )));
    }

    let policy = volume.policy.read().overridden_by_input(text).map_err(usage)?;
    refuse_excluded_voter(volume, &policy)?;
    let definitions = definitions_of(volume);
    for (name, text) in &definitions {
        check_definition(&policy, name, text).map_err(|error| {
            usage(format!("this change would make policy `{name}` invalid: {error}"))
        })?;
    }
    VolumePolicies { policy, definitions }.checked(volume)
}

/// Returns the volume's policies with `name` defined as `text`, and the policy of that name. Fails
/// if the rule of a path would be invalid on top of it.
fn changed_definition(volume: &Volume, name: &str, text: &str) -> Result<(VolumePolicies, Policy)> {
    let policy = volume.policy.read().clone();
    let named_policy = check_definition(&policy, name, text).map_err(usage)?;
    refuse_excluded_voter(volume, &named_policy)?;

    let mut definitions = definitions_of(volume);
    definitions.insert(name.to_owned(), text.trim().to_owned());
    let policies = VolumePolicies { policy, definitions }.checked(volume)?;
    if !volume.replicator.policies().is_plain() {
        single_files::check_definition(volume, &policies.tried(volume)?, name)?;
    }
    Ok((policies, named_policy))
}

/// Validates `rule` for the inode at `path`, and returns the policy that it would have.
fn checked_rule(volume: &Volume, ino: Ino, path: &str, rule: &str) -> Result<Policy> {
    let policy = volume.vfs.check_rule(ino, rule).map_err(|e| rule_failure(e, path))?;
    refuse_excluded_voter(volume, &policy)?;
    Ok(policy)
}

/// Predicts the effect of giving `scope` the policy `text`. Fails where the change would.
fn preview(
    volume: &Volume,
    scope: &PolicyScope,
    text: &str,
    progress: Progress<'_>,
) -> Result<PolicyPreview> {
    match scope {
        PolicyScope::Volume => {
            let policies = changed_policy(volume, text)?;
            preview_policies(volume, &policies.tried(volume)?, &policies.policy, progress)
        }
        PolicyScope::Name(name) => {
            let (policies, policy) = changed_definition(volume, name, text)?;
            let effect = preview_policies(volume, &policies.tried(volume)?, &policy, progress)?;
            let current = definitions_of(volume).remove(name);
            let replaces = current.filter(|current| *current != canonical_rule(text.trim()));
            Ok(PolicyPreview { replaces, ..effect })
        }
        PolicyScope::Path(path) => {
            let (ino, path) = resolve(volume, path)?;
            let rule = text.trim();
            let policy = checked_rule(volume, ino, &path, rule)?;
            preview_rule(volume, ino, &canonical_rule(rule), &policy, progress)
        }
    }
}

/// Changes options of the volume's policy.
pub(crate) fn set_volume(
    volume: &Volume,
    text: &str,
    progress: Progress<'_>,
) -> Result<VolumePolicyChange> {
    let VolumePolicies { policy, definitions } = changed_policy(volume, text)?;
    let mount_policy = policy.overridden_by(&volume.policy_override).map_err(usage)?;
    // The response warns if the change leaves further backends with only some of the files.
    let partial_before = PartialBackends::current(volume);

    Config::set_policy(&volume.dir, &policy).map_err(failed)?;
    apply_policies(volume, &policy, &definitions).map_err(usage)?;
    volume.policy.write().clone_from(&policy);
    volume.vfs.set_policy(mount_policy);
    let contents = volume.vfs.converge(Ino::ROOT, &mut progress_reporter(progress))?;

    // Replan unreferenced pins too.
    volume.replicator.replan()?;
    record_applied(volume, &policy)?;
    record_event(volume, EventKind::PolicySet, "volume", &policy.to_string());

    let effective_policy = volume.policy_in_effect();
    let root_policy = (effective_policy != policy).then(|| effective_policy.to_string());
    let warning = shares::warning_since(volume, &partial_before);
    Ok(VolumePolicyChange {
        root_policy,
        policy: policy.to_string(),
        contents,
        warning,
        unmet_target: unmet_target(volume, &policy),
    })
}

/// Sets the policy of a file or directory tree. An empty `text` restores inheritance.
pub(crate) fn set_path(
    volume: &Volume,
    path: &[u8],
    text: &str,
    progress: Progress<'_>,
) -> Result<PathPolicyChange> {
    let (ino, path) = resolve(volume, path)?;
    let text = text.trim();
    let policy = checked_rule(volume, ino, &path, text)?;

    let previous_policy = volume.vfs.policy_of(ino).map_err(|e| vfs_failure(e, &path))?;
    let partial_before = PartialBackends::under_policy(volume, &previous_policy);
    let contents = volume.vfs.set_policy_now(ino, text, &mut progress_reporter(progress));
    let contents = contents.map_err(|e| rule_failure(e, &path))?;
    record_event(volume, EventKind::PolicySet, &path, text);

    let unknown_backends = unknown_backends(volume, &policy);
    Ok(PathPolicyChange {
        path,
        policy: policy.to_string(),
        set: text.to_owned(),
        contents,
        unknown_backends,
        warning: PartialBackends::under_policy(volume, &policy)
            .warning_since(&partial_before, &policy),
        unmet_target: unmet_target(volume, &policy),
    })
}

/// Returns the backends that `policy` names but the volume does not have, and has not replaced.
fn unknown_backends(volume: &Volume, policy: &Policy) -> Vec<String> {
    let specs = volume.registry.specs();
    let named_ids = policy.prefer.iter().chain(&policy.exclude).chain(policy.weights.keys());
    let unknown_ids =
        named_ids.filter(|id| !id.is_local() && !specs.iter().any(|spec| spec.id == **id));
    let policies = volume.replicator.policies();
    unknown_ids.filter(|id| !policies.has_successor(id)).map(ToString::to_string).collect()
}

/// Creates or changes a named policy, and replans the pins that use it.
pub(crate) fn define(volume: &Volume, name: &str, text: &str) -> Result<DefinedPolicy> {
    let (VolumePolicies { policy, definitions }, named_policy) =
        changed_definition(volume, name, text)?;
    let changed = definitions_of(volume).contains_key(name);

    Config::set_definition(&volume.dir, name, Some(text.trim())).map_err(failed)?;
    apply_policies(volume, &policy, &definitions).map_err(usage)?;
    volume.vfs.definitions_changed();

    let contents = volume.replicator.replan()?;
    record_applied(volume, &policy)?;
    record_event(volume, EventKind::PolicySet, &format!("[policies] {name}"), text);
    Ok(DefinedPolicy {
        name: name.to_owned(),
        text: text.trim().to_owned(),
        policy: named_policy.to_string(),
        changed,
        contents_considered: contents,
        unknown_backends: unknown_backends(volume, &named_policy),
        unmet_target: unmet_target(volume, &named_policy),
    })
}

fn show_named(volume: &Volume, name: &str) -> Result<ShownPolicy> {
    let definitions = volume.replicator.policies().definitions();
    let definition = definitions.get(name).ok_or_else(|| not_defined(name, definitions.keys()))?;
    Ok(ShownPolicy {
        name: Some(name.to_owned()),
        text: Some(definition.text.clone()),
        policy: definition.policy.to_string(),
        values: definition.policy.clone(),
    })
}

fn not_defined<'n>(name: &str, defined: impl Iterator<Item = &'n String>) -> Error {
    let names: Vec<&str> = defined.map(String::as_str).collect();
    let list = if names.is_empty() { "none".into() } else { names.join(", ") };
    not_found(format!("policy `{name}` is not defined; defined policies: {list}"))
}

/// Removes a named policy. Fails if any path uses it.
fn remove(volume: &Volume, name: &str) -> Result<()> {
    let policy = volume.policy.read().clone();
    let previous_definitions = definitions_of(volume);
    let mut definitions = previous_definitions.clone();
    definitions.remove(name).ok_or_else(|| not_defined(name, previous_definitions.keys()))?;

    // Withdraw the definition first, so that no path starts using it during the check.
    apply_policies(volume, &policy, &definitions).map_err(usage)?;
    if let Err(failure) = delete_if_unused(volume, name) {
        apply_policies(volume, &policy, &previous_definitions).map_err(usage)?;
        return Err(failure);
    }

    volume.vfs.definitions_changed();
    record_applied(volume, &policy)?;
    record_event(volume, EventKind::PolicyRemoved, &format!("[policies] {name}"), "");
    Ok(())
}

/// Deletes a named policy from `cairn.toml`, unless a path uses it.
fn delete_if_unused(volume: &Volume, name: &str) -> Result<()> {
    let Some(paths) = volume.replicator.paths_using_policy(name)? else {
        return Config::set_definition(&volume.dir, name, None).map_err(failed);
    };
    Err(busy(format!(
        "policy `{name}` is used by {paths}; assign another policy there first (`cairn policy set`)"
    )))
}

#[cfg(test)]
mod tests {
    use cairnfs_volume::settings::mount_rule;

    use super::*;

    #[test]
    fn mount_rule_keeps_only_placement_options() {
        let options = "level=ALL, min=1,wait_on=fsync,prefer=a/b,on_degraded=fail";
        assert_eq!(mount_rule(options), "min=1,prefer=a/b");
        assert_eq!(mount_rule("level=ALL"), "");
    }

    #[test]
    fn fingerprint_differs_between_policies() {
        let of = |name: &str, text: &str| {
            policy_fingerprint(&Policy::default(), &[(name.to_owned(), text.to_owned())].into())
        };
        let none = policy_fingerprint(&Policy::default(), &BTreeMap::new());
        assert_ne!(none, of("a", "min=1"));
        assert_ne!(of("a", "min=1"), of("a", "min=2"));
        assert_eq!(of("a", "min=1"), of("a", "min=1"));
        assert_ne!(none, policy_fingerprint(&"min=1".parse().unwrap(), &BTreeMap::new()));
    }
}
