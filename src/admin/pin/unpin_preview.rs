//! Predicts which replicas unpinning releases, by running the planner with the new policies.
//!
//! Identical files share one pin, whose policy depends on all of them. So a pin that several files
//! have is set aside during the walk of the selected paths, and is planned after a second walk has
//! found its other files in the whole volume.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::ControlFlow;

use crate::admin::files::tree::{each_file, each_file_of_all};
use crate::metadata::{ContentRecord, MetadataError};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::operations::pins::BackendTotals;
use crate::replication::Policy;
use crate::replication::machine::{Content, Job, Moment, forecast};
use crate::types::error::{Result, failed};
use crate::types::{BackendId, Cid, Ino};
use crate::volume::Volume;

/// Maximum number of shared pins that are tracked. Further ones are predicted as if no other file
/// had them, which overstates the released replicas.
const MAX_SHARED: usize = 1 << 16;
/// Number of files between progress reports.
const PROGRESS_EVERY: u64 = 1024;

/// The predicted effect of unpinning.
#[derive(Default)]
pub(super) struct UnpinEffect {
    pub files: u64,
    pub bytes: u64,
    /// Files whose policy still requires several replicas.
    pub files_kept: u64,
    /// The replicas that each location would release.
    released: BTreeMap<BackendId, BackendTotals>,
}

/// A pin that several files have.
struct SharedPin {
    /// The number of its files that are at or below the selected paths.
    selected_files: u64,
    /// The policy with the highest limits among its files.
    policy: Policy,
}

/// Walks the whole volume, and raises the policy of each shared pin to what its other files
/// require.
fn include_other_files(
    change: &RuleChange<'_>,
    shared: &mut HashMap<Cid, SharedPin>,
) -> Result<()> {
    if shared.is_empty() {
        return Ok(());
    }
    each_file_of_all(change.volume, &mut |ino, root| {
        if let Some(pin) = shared.get_mut(&root) {
            pin.raise_policy(change.policy_of(ino)?.policy);
        }
        Ok(ControlFlow::Continue(()))
    })
}

impl SharedPin {
    /// Takes the policy of another file with this content, if its limits are higher.
    fn raise_policy(&mut self, policy: Policy) {
        if (policy.max, policy.target) > (self.policy.max, self.policy.target) {
            self.policy = policy;
        }
    }
}

impl UnpinEffect {
    /// Predicts the effect of setting `rule` on each inode of `selected_inodes`.
    pub fn predict(
        volume: &Volume,
        selected_inodes: &HashSet<Ino>,
        rule: &str,
        progress: Progress<'_>,
    ) -> Result<Self> {
        let machine = volume.replicator.machine();
        let locations = machine.locations();
        let plan_context = machine.moment(&locations);
        let base = volume.policy.read().overridden_by(&volume.policy_override).map_err(failed)?;
        let change = RuleChange { volume, selected_inodes, rule, base };
        let mut effect = Self::default();
        let mut shared = HashMap::<Cid, SharedPin>::new();
        for top in selected_inodes {
            each_file(volume, *top, &mut |ino, root| {
                let NewPolicy { policy, outermost } = change.policy_of(ino)?;
                let record = volume.namespace.content(&root).map_err(failed)?;
                let Some(record) = record else { return Ok(ControlFlow::Continue(())) };
                // A file below several of the paths is counted for the outermost one.
                if outermost.is_some_and(|outermost| outermost != *top) {
                    return Ok(ControlFlow::Continue(()));
                }

                effect.files += 1;
                effect.bytes = effect.bytes.saturating_add(record.size);
                if let Some(pin) = shared.get_mut(&root) {
                    pin.selected_files += 1;
                } else if record.refs > 1 && shared.len() < MAX_SHARED {
                    shared.insert(root, SharedPin { selected_files: 1, policy });
                } else {
                    effect.add(&root, &record, &policy, 1, &plan_context);
                }

                if effect.files.is_multiple_of(PROGRESS_EVERY) {
                    let what = "files checked".into();
                    let done = effect.files;
                    progress(ProgressReport { what, done, total: None });
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }

        include_other_files(&change, &mut shared)?;
        for (root, pin) in &shared {
            if let Some(record) = volume.namespace.content(root).map_err(failed)? {
                effect.add(root, &record, &pin.policy, pin.selected_files, &plan_context);
            }
        }
        Ok(effect)
    }

    /// Plans one pin, which `files` selected files have, and counts the replicas that it releases.
    fn add(
        &mut self,
        root: &Cid,
        record: &ContentRecord,
        policy: &Policy,
        files: u64,
        plan_context: &Moment<'_>,
    ) {
        if policy.max > 1 {
            self.files_kept += files;
        }

        let steps = forecast(&Content { root, record, policy }, plan_context).steps;
        for step in steps.into_iter().filter(|step| step.job == Job::Release) {
            let totals = self.released.entry(step.place).or_insert_with_key(|id| BackendTotals {
                id: id.to_string(),
                copies: 0,
                bytes: 0,
            });
            totals.copies += 1;
            totals.bytes = totals.bytes.saturating_add(record.size);
        }
    }

    /// Returns the released replicas of each backend.
    pub fn into_released(self) -> Vec<BackendTotals> {
        self.released.into_values().collect()
    }
}

/// The policy of a file after a [`RuleChange`].
struct NewPolicy {
    policy: Policy,
    /// The outermost changed inode that contains the file.
    outermost: Option<Ino>,
}

/// A rule that is about to replace the rules of the selected inodes. A *rule* is the policy text
/// that an inode stores, and applies to everything below it.
struct RuleChange<'c> {
    volume: &'c Volume,
    selected_inodes: &'c HashSet<Ino>,
    rule: &'c str,
    /// The volume's policy, to which the rules of a file's ancestors are applied.
    base: Policy,
}

impl RuleChange<'_> {
    /// Resolves a file's policy from the rules of its ancestors, as they will be after the change.
    fn policy_of(&self, ino: Ino) -> Result<NewPolicy> {
        let mut rules = Vec::new();
        let mut outermost = None;
        let mut ancestor = ino;
        loop {
            let inode = match self.volume.namespace.inode(ancestor) {
                // An inode that was removed concurrently contributes no rules.
                Err(MetadataError::NotFound) => break,
                inode => inode.map_err(failed)?,
            };
            if self.selected_inodes.contains(&ancestor) {
                outermost = Some(ancestor);
                rules.push(self.rule.to_owned());
            } else if !inode.policy.is_empty() {
                rules.push(inode.policy);
            }

            if ancestor == Ino::ROOT || ancestor == inode.parent {
                break;
            }
            ancestor = inode.parent;
        }

        rules.reverse();
        let policy = self.volume.replicator.policies().resolve(&self.base, &rules).policy;
        Ok(NewPolicy { policy, outermost })
    }
}
