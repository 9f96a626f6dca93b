//! The earlier version that a restore brings back, with what belongs to it in its state: the
//! directories above it, its policy and, for a database, its sidecars.

use cairnfs_archive::copy::node::Node;
use cairnfs_archive::copy::rules::{SIDECAR_SUFFIXES, is_database, sidecar_of};
use cairnfs_archive::copy::saved::Subtree;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{Ino, Name};
use cairnfs_replication::Policy;
use cairnfs_volume::Volume;

use super::plan::Sidecar;
use crate::timeline::open::{OpenState, Timeline};
use crate::timeline::select::Version;
use crate::timeline::state::Source;

/// A node of an open state.
pub(crate) struct Earlier<'e> {
    pub open: OpenState<'e>,
    /// The path from the top of the state.
    below_top: &'e [Name],
    /// The state's top and the directories that lead from there to `node`.
    pub(super) ancestors: Vec<Node>,
    pub node: Node,
}

impl<'e> Earlier<'e> {
    /// Finds the node at the path `below_top` from the top of a state.
    pub fn find(open: OpenState<'e>, below_top: &'e [Name]) -> Result<Option<Self>> {
        let mut ancestors = vec![open.top.clone()];
        ancestors.extend(open.nodes_along(below_top)?);
        let exists = ancestors.len() > below_top.len();
        let node = ancestors.pop().filter(|_| exists);
        Ok(node.map(|node| Self { open, below_top, ancestors, node }))
    }

    /// Returns a version whose place in its state is unknown.
    pub fn without_path(open: OpenState<'e>, node: Node) -> Self {
        Self { open, below_top: &[], ancestors: Vec::new(), node }
    }

    pub fn of(timeline: &'e Timeline<'_>, version: &'e Version) -> Result<Self> {
        let below_top = version.state.scope(&version.found.names).unwrap_or_default();
        let earlier = Self::find(timeline.open(&version.state)?, below_top)?;
        earlier.ok_or_else(|| failed("the chosen version has just been removed"))
    }

    pub(super) fn subtree(&self) -> Subtree<'_> {
        self.open.subtree(self.below_top, self.node.clone())
    }

    /// Returns whether the version is a folder in the trash, whose files are of different times.
    pub(super) fn is_of_many_moments(&self) -> bool {
        self.node.is_directory() && matches!(self.open.state.source, Source::Trash(_))
    }

    /// Returns the sidecars of a database that is restored under the name `restored_name`.
    pub(super) fn sidecars(&self, restored_name: Option<&Name>) -> Result<Vec<Sidecar>> {
        let (Some(restored_name), Some(saved_name), Some(directory)) =
            (restored_name, self.below_top.last(), self.ancestors.last())
        else {
            return Ok(Vec::new());
        };
        if !is_database(self.subtree().data, &self.node)? {
            return Ok(Vec::new());
        }

        let mut sidecars = Vec::new();
        for suffix in SIDECAR_SUFFIXES {
            let Some(name) = sidecar_of(restored_name, suffix) else { continue };
            let saved = match sidecar_of(saved_name, suffix) {
                Some(saved_name) => self.open.tree().child(directory, &saved_name)?,
                None => None,
            };
            sidecars.push(Sidecar { name, saved: saved.filter(|node| !node.is_directory()) });
        }
        Ok(sidecars)
    }

    /// Visits the inodes whose trees a restore may read: the version, and its
    /// siblings that are named like its sidecars. Those that are stored only as differences to
    /// another version must be rebuilt before anything can be read.
    pub(super) fn each_top(&self, visit: &mut dyn FnMut(Ino) -> Result<()>) -> Result<()> {
        self.node.inode.map(&mut *visit).transpose()?;
        let Some((name, directory)) = self.below_top.last().zip(self.ancestors.last()) else {
            return Ok(());
        };
        for sidecar in SIDECAR_SUFFIXES.iter().filter_map(|suffix| sidecar_of(name, suffix)) {
            let saved = self.open.tree().child(directory, &sidecar)?;
            saved
                .and_then(|node| node.inode.filter(|_| !node.is_directory()))
                .map(&mut *visit)
                .transpose()?;
        }
        Ok(())
    }

    /// Returns the policy that the version had. In the trash, each file has its own.
    pub(super) fn policy(&self, volume: &Volume) -> Result<Option<Policy>> {
        if let (Some(view), Some(ino)) = (self.open.view(), self.node.inode) {
            return volume.vfs.policy_in(view, ino).map(Some).map_err(failed);
        }

        let rules = self.ancestors.iter().chain([&self.node]).map(|node| node.policy.clone());
        let rules: Vec<String> = rules.filter(|rule| !rule.is_empty()).collect();
        let base = volume.policy.read().clone();
        Ok(self
            .open
            .state
            .backup()
            .map(|_| volume.replicator.policies().resolve(&base, &rules).policy))
    }
}
