//! What an import makes: nodes and names, to be grafted into a volume.

use super::error::ArchiveError;
use super::import::Archive;
use super::tree::{Step, Tree};
use crate::content::{Link, Profile};
use crate::types::{FileKind, Name, Timestamp};

/// A content of a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportContent {
    /// Its root.
    pub link: Link,
    /// Blocks of its DAG, duplicates counted.
    pub blocks: u64,
    /// Name of the profile that makes this tree, so that a rebuild can go on from
    /// it; empty when that is the profile that was planned for; `foreign` when
    /// none does (change such a file by importing it anew).
    pub profile: String,
}

/// A file, directory or other node to make.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportNode {
    /// Its kind.
    pub kind: FileKind,
    /// Permission bits, where the archive has them.
    pub mode: Option<u32>,
    /// Owner, where the archive has it.
    pub uid: Option<u32>,
    /// Group, where the archive has it.
    pub gid: Option<u32>,
    /// Device number.
    pub rdev: u32,
    /// Access time.
    pub atime: Option<Timestamp>,
    /// Modification time.
    pub mtime: Option<Timestamp>,
    /// Change time. POSIX has no way to set it.
    pub ctime: Option<Timestamp>,
    /// Creation time.
    pub btime: Option<Timestamp>,
    /// Target of a symlink.
    pub target: Vec<u8>,
    /// Extended attributes.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// Content of a file; `None` is empty.
    pub content: Option<ImportContent>,
}

impl ImportNode {
    pub(super) fn of(kind: FileKind) -> Self {
        Self {
            kind,
            mode: None,
            uid: None,
            gid: None,
            rdev: 0,
            atime: None,
            mtime: None,
            ctime: None,
            btime: None,
            target: Vec::new(),
            xattrs: Vec::new(),
            content: None,
        }
    }
}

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
