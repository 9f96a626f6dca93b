//! The import plan: the nodes and directory entries to create in a volume.
//!
//! A plan is the result of walking an archive's tree, collected in memory.

use cairnfs_base::content::Profile;
use cairnfs_base::types::Name;

use super::error::ArchiveError;
use super::import::Archive;
use super::node::ImportNode;
use super::tree::{Step, Tree};

/// A directory entry to create. Several entries for one node are hard links.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportEntry {
    /// Index of the parent directory in [`ImportPlan::nodes`].
    pub parent: usize,
    /// The entry's name within its directory.
    pub name: Name,
    /// Index of the target in [`ImportPlan::nodes`].
    pub node: usize,
}

/// Everything that an import creates. A directory's own entry precedes those of its children.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ImportPlan {
    /// The files, directories and special files to create.
    pub nodes: Vec<ImportNode>,
    /// The directory entries to create.
    pub entries: Vec<ImportEntry>,
    /// Index of the root in `nodes`.
    pub root: usize,
    /// User-facing notes on the first 100 disagreements between the metadata and the tree. The tree
    /// takes precedence, because the root CID identifies it.
    pub notes: Vec<String>,
}

impl Archive {
    /// Builds the import plan, with an explicit profile name for every file's content. The plan
    /// holds all entries in memory.
    ///
    /// # Errors
    /// `Content` if a block is not valid `UnixFS`. `Unusable` if the archive exceeds a limit, or
    /// has a name or link target that no filesystem accepts.
    pub fn plan(&self) -> Result<ImportPlan, ArchiveError> {
        self.plan_with(None)
    }

    /// Like [`Archive::plan`], for a volume that uses `profile`. Content with that profile gets an
    /// empty profile name, as in [`cairnfs_metadata::InodeRecord`].
    ///
    /// # Errors
    /// Same as [`Archive::plan`].
    pub fn plan_for(&self, profile: &Profile) -> Result<ImportPlan, ArchiveError> {
        self.plan_with(Some(profile))
    }

    /// Collects the steps of a walk. The id of each node is its index in [`ImportPlan::nodes`].
    fn plan_with(&self, volume_profile: Option<&Profile>) -> Result<ImportPlan, ArchiveError> {
        let mut plan = ImportPlan::default();
        let notes = Tree::of(self)?.walk(volume_profile, None, &mut |step| {
            let (parent_and_name, node) = match step {
                Step::Make { place: parent_and_name, node, .. } => {
                    plan.nodes.push(node);
                    (parent_and_name, plan.nodes.len() - 1)
                }
                Step::Link { parent, name, node, .. } => (Some((parent, name)), node as usize),
                Step::Filled { node, .. } => (None, node as usize),
                Step::Lost { reason, .. } => return Err(ArchiveError::Unusable(reason)),
            };

            if let Some((parent, name)) = parent_and_name {
                plan.entries.push(ImportEntry { parent: parent as usize, name, node });
            }
            Ok(node as u64)
        })?;
        Ok(ImportPlan { notes, ..plan })
    }
}
