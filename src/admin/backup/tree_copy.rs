//! Copies a part of another open volume's tree into this volume. Every file keeps its CID.
//!
//! The source tree is walked depth-first. Each inode is created with its attributes and policy, and
//! its blocks are then fetched from the source and handed to an [`Intake`], which stores them in
//! batches. A directory gets its final attributes and flags after its entries.

use std::collections::HashMap;

use cairnfs_base::content::ContentError;
use cairnfs_base::types::error::{Result, damaged, failed};
use cairnfs_base::types::{Cid, Ino, Name, acl, printable_path};
use cairnfs_metadata::{Compared, Comparison, NewNode, SetAttributes, TreeNode, TreeView};
use cairnfs_vfs::Making;
use cairnfs_volume::Volume;

use super::intake::{Intake, Role};
use super::interruption::Interruption;

/// The source has no eviction thread, so its cache is trimmed after this much data.
const EVICTION_BYTES: u64 = 256 << 20;

/// A copy in progress from the volume `source` into `volume`.
pub(crate) struct TreeCopy<'c> {
    volume: &'c Volume,
    source: &'c Volume,
    view: &'c TreeView<'c>,
    interruption: &'c Interruption,
    /// The copy of each inode that has several names.
    links: HashMap<Ino, Ino>,
    bytes_since_eviction: u64,
}

fn attributes_of(node: &TreeNode) -> SetAttributes {
    let inode = &node.inode;
    SetAttributes {
        mode: Some(inode.mode),
        uid: Some(inode.uid),
        gid: Some(inode.gid),
        atime: Some(inode.atime),
        mtime: Some(inode.mtime),
        ..SetAttributes::default()
    }
}

impl<'c> TreeCopy<'c> {
    /// Prepares a copy from `view`, which must be a tree of `source`.
    pub fn new(
        volume: &'c Volume,
        source: &'c Volume,
        view: &'c TreeView<'c>,
        interruption: &'c Interruption,
    ) -> Self {
        Self { volume, source, view, interruption, links: HashMap::new(), bytes_since_eviction: 0 }
    }

    /// Copies the inode `top`, and everything below it, to the new entry `name` of `parent`.
    pub fn copy(&mut self, top: Ino, parent: Ino, name: &Name) -> Result<()> {
        let volume = self.volume;
        let making = volume.vfs.begin_making(parent, name);
        let mut intake = Intake::new(volume, &making, self.interruption);
        // A comparison with no second tree visits every entry, on its `old` side.
        let mut walk = Comparison::new(self.view, Some(top), self.view, None).map_err(failed)?;
        // The copies of the directories that the walk is inside, outermost first.
        let mut directories = Vec::new();

        while let Some(step) = walk.step().map_err(failed)? {
            self.interruption.check("the copy")?;
            match step {
                Compared::Entry(pair) => {
                    let Some(node) = &pair.old else { continue };
                    let directory = directories.last().copied().unwrap_or(parent);
                    let name = walk.names().last().unwrap_or(name);
                    let ino = self.create_entry(&making, &mut intake, node, directory, name)?;
                    if node.is_directory() {
                        directories.push(ino);
                        walk.enter(pair);
                    }
                }
                Compared::Leave(pair) => {
                    let Some(ino) = directories.pop() else { break };
                    let Some(node) = pair.old else { break };
                    volume.vfs.restore_attributes(ino, &node).map_err(failed)?;
                    if !node.flags().is_empty() {
                        volume.vfs.set_inode_flags(ino, node.flags()).map_err(failed)?;
                    }
                }
            }
        }

        intake.flush()
    }

    /// Creates a copy of `node` as `name` in `parent`. A file gets its data by the next flush of
    /// `intake`.
    fn create_entry(
        &mut self,
        making: &Making,
        intake: &mut Intake<'_>,
        node: &TreeNode,
        parent: Ino,
        name: &Name,
    ) -> Result<Ino> {
        let vfs = &self.volume.vfs;
        if let Some(&first_copy) = self.links.get(&node.ino) {
            vfs.link_ignoring_flags(first_copy, parent, name).map_err(failed)?;
            vfs.invalidate_attributes(first_copy).map_err(failed)?;
            return Ok(first_copy);
        }

        let inode = &node.inode;
        let new_node = NewNode {
            kind: inode.kind,
            mode: inode.mode,
            umask: None,
            uid: inode.uid,
            gid: inode.gid,
            rdev: inode.rdev,
            target: inode.target.clone(),
            now: self.volume.clock.now(),
        };

        // A directory starts with only its access ACL. It gets its other extended attributes after
        // its entries, because the flags among them could forbid new entries.
        let mut xattrs = node.xattrs.clone();
        xattrs.retain(|(key, _)| !node.is_directory() || key == acl::ACCESS);
        let attributes = attributes_of(node);
        let ino =
            making.graft(parent, name, &new_node, &attributes, &xattrs, None).map_err(failed)?;
        // The policy precedes the content, so that no copy goes to a backend that it excludes.
        if !inode.policy.is_empty() {
            making.set_policy(ino, &inode.policy).map_err(failed)?;
        }

        // An imported inode has an origin, which records the CID that it was imported with.
        let mut origin = self.view.origin(node.ino, inode).map_err(failed)?;
        if let Some(root) = &inode.content {
            // The content of a directory holds its original DAG nodes, and is set with its origin.
            let role = if node.is_directory() {
                origin.take().map(Role::DirectoryNodes)
            } else {
                Some(Role::Data(attributes))
            };
            if let Some(role) = role {
                self.copy_content(intake, node, root, ino, role)?;
            }
        }
        if let Some(origin) = origin {
            making.set_origin(ino, &origin, None).map_err(failed)?;
        }

        if inode.nlink > 1 && !node.is_directory() {
            self.links.insert(node.ino, ino);
        }
        Ok(ino)
    }

    /// Fetches the blocks below `root` from the source, as the content of the new inode `ino`.
    fn copy_content(
        &mut self,
        intake: &mut Intake<'_>,
        node: &TreeNode,
        root: &Cid,
        ino: Ino,
        role: Role,
    ) -> Result<()> {
        let source = self.source;
        let bytes_since_eviction = &mut self.bytes_since_eviction;
        let mut load = |id: &Cid| {
            if *bytes_since_eviction >= EVICTION_BYTES {
                *bytes_since_eviction = 0;
                if let Err(error) = source.evictor.pass() {
                    tracing::warn!(%error, "cannot trim the cache of the copy's source");
                }
            }

            let result = source.replicator.fetch_of(root, id);
            let block = result.map_err(|error| ContentError::Io(std::io::Error::other(error)))?;
            *bytes_since_eviction += block.len() as u64;
            Ok(block)
        };

        // The outer error is a failure of this volume. The inner one is an unreadable source block.
        let Err(error) = intake.copy(ino, root, role, &mut load)? else { return Ok(()) };
        let path = source.namespace.path_of(node.ino).map_err(failed)?.unwrap_or_default();
        Err(damaged(format!("cannot read {}: {error}", printable_path(&path))))
    }
}
