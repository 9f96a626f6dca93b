//! Finds the pins that a new rule on some paths affects, and the policy that each would have.
//!
//! Identical files share one pin, whose policy depends on all of them. So a pin that several files
//! have is set aside during the walk of the selected paths, and is visited after a second walk has
//! found its other files in the whole volume.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{Cid, Ino};
use cairnfs_metadata::MetadataError;
use cairnfs_replication::Policy;
use cairnfs_replication::machine::Content;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};

use crate::files::tree::{each_file, each_file_of_all};

/// Maximum number of shared pins that are tracked. Further ones are visited as if no other file had
/// them, which overstates the released replicas.
const MAX_SHARED: usize = 1 << 16;
/// Number of files between progress reports.
const PROGRESS_EVERY: u64 = 1024;

/// A pin with the policy that it would have after a change.
pub(crate) struct AffectedPin<'p> {
    pub content: Content<'p>,
    /// The number of its files that the change covers.
    pub files: u64,
}

/// A pin that several files have.
struct SharedPin {
    /// The number of its files that are at or below the selected paths.
    selected_files: u64,
    /// The policy with the highest limits among its files.
    policy: Policy,
}

impl SharedPin {
    /// Takes the policy of another file with this content, if its limits are higher.
    fn raise_policy(&mut self, policy: Policy) {
        if (policy.max, policy.target) > (self.policy.max, self.policy.target) {
            self.policy = policy;
        }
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
pub(crate) struct RuleChange<'c> {
    volume: &'c Volume,
    selected_inodes: &'c HashSet<Ino>,
    rule: &'c str,
    /// The volume's policy, to which the rules of a file's ancestors are applied.
    base: Policy,
}

impl<'c> RuleChange<'c> {
    pub fn new(
        volume: &'c Volume,
        selected_inodes: &'c HashSet<Ino>,
        rule: &'c str,
    ) -> Result<Self> {
        let base = volume.policy.read().overridden_by(&volume.policy_override).map_err(failed)?;
        Ok(Self { volume, selected_inodes, rule, base })
    }

    /// Visits the pins of the files at or below the selected inodes.
    pub fn each_pin(
        &self,
        progress: Progress<'_>,
        visit: &mut dyn FnMut(&AffectedPin<'_>),
    ) -> Result<()> {
        let namespace = &self.volume.namespace;
        let mut shared = HashMap::<Cid, SharedPin>::new();
        let mut done = 0u64;
        for top in self.selected_inodes {
            each_file(self.volume, *top, &mut |ino, root| {
                let NewPolicy { policy, outermost } = self.policy_of(ino)?;
                let record = namespace.content(&root)?;
                let Some(record) = record else { return Ok(ControlFlow::Continue(())) };
                // A file below several of the paths is counted for the outermost one.
                if outermost.is_some_and(|outermost| outermost != *top) {
                    return Ok(ControlFlow::Continue(()));
                }

                if let Some(pin) = shared.get_mut(&root) {
                    pin.selected_files += 1;
                } else if record.refs > 1 && shared.len() < MAX_SHARED {
                    shared.insert(root, SharedPin { selected_files: 1, policy });
                } else {
                    let content = Content { root: &root, record: &record, policy: &policy };
                    visit(&AffectedPin { content, files: 1 });
                }

                done += 1;
                if done.is_multiple_of(PROGRESS_EVERY) {
                    progress(ProgressReport { what: "files checked".into(), done, total: None });
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }

        self.include_other_files(&mut shared)?;
        for (root, pin) in &shared {
            if let Some(record) = namespace.content(root)? {
                let content = Content { root, record: &record, policy: &pin.policy };
                visit(&AffectedPin { content, files: pin.selected_files });
            }
        }
        Ok(())
    }

    /// Walks the whole volume, and raises the policy of each shared pin to what its other files
    /// require.
    fn include_other_files(&self, shared: &mut HashMap<Cid, SharedPin>) -> Result<()> {
        if shared.is_empty() {
            return Ok(());
        }
        each_file_of_all(self.volume, &mut |ino, root| {
            if let Some(pin) = shared.get_mut(&root) {
                pin.raise_policy(self.policy_of(ino)?.policy);
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Resolves a file's policy from the rules of its ancestors, as they will be after the change.
    fn policy_of(&self, ino: Ino) -> Result<NewPolicy> {
        let mut rules = Vec::new();
        let mut outermost = None;
        let mut ancestor = ino;
        loop {
            let inode = match self.volume.namespace.inode(ancestor) {
                // An inode that was removed concurrently contributes no rules.
                Err(MetadataError::NotFound) => break,
                inode => inode?,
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
