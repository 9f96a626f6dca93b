//! What an import makes: nodes and names, to be grafted into a volume.

use super::error::ArchiveError;
use super::import::Archive;
use super::node::ImportNode;
use super::tree::{Step, Tree};
use crate::content::Profile;
use crate::types::Name;

/// A name of a plan; a node with several is hard-linked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportEntry {
    /// Index of the directory.
    pub parent: usize,
    /// The name.
    pub name: Name,
    /// Index of the node.
    pub node: usize,
}

/// What an import makes. A directory's entries come after its own.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImportPlan {
    /// All nodes.
    pub nodes: Vec<ImportNode>,
    /// All names.
    pub entries: Vec<ImportEntry>,
    /// Index of the top.
    pub root: usize,
    /// Where metadata and tree of the archive disagree, for people (the first
    /// 100). The tree is right: it is what the root CID names.
    pub notes: Vec<String>,
}

impl Archive {
    /// Says what to make. Every content's profile is named. The plan holds every entry in memory.
    ///
    /// # Errors
    /// `Content` when a part is no valid `UnixFS`; `Unusable` when the archive exceeds
    /// a limit, or has a name or link target that no filesystem accepts.
    pub fn plan(&self) -> Result<ImportPlan, ArchiveError> {
        self.plan_with(None)
    }

    /// [`Archive::plan`] for a volume: contents of its own profile have an empty
    /// profile name, as in [`crate::metadata::InodeRecord`].
    ///
    /// # Errors
    /// Those of [`Archive::plan`].
    pub fn plan_for(&self, profile: &Profile) -> Result<ImportPlan, ArchiveError> {
        self.plan_with(Some(profile))
    }

    fn plan_with(&self, own: Option<&Profile>) -> Result<ImportPlan, ArchiveError> {
        let mut plan = ImportPlan::default();
        let notes = Tree::of(self)?.walk(own, &mut |step| {
            let (place, node) = match step {
                Step::Make { place, node } => {
                    plan.nodes.push(node);
                    (place, plan.nodes.len() - 1)
                }
                Step::Link { parent, name, node } => (Some((parent, name)), node as usize),
                Step::Filled { node, .. } => (None, node as usize),
            };
            if let Some((parent, name)) = place {
                plan.entries.push(ImportEntry { parent: parent as usize, name, node });
            }
            Ok(node as u64)
        })?;
        Ok(ImportPlan { notes, ..plan })
    }
}
