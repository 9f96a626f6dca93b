//! The sink that copies a tree into the volume. Every file keeps its CID.
//!
//! Each inode is created with its attributes and policy. Its blocks are then loaded from the source
//! and handed to an [`Intake`], which stores them in batches. A directory gets its times and most of
//! its extended attributes after its entries.

use std::collections::HashMap;

use cairnfs_archive::ImportContent;
use cairnfs_archive::backup::error::{BackupError, Result, catch_damage};
use cairnfs_archive::backup::manifest::{Problems, join};
use cairnfs_archive::copy::node::{Content, Node};
use cairnfs_archive::copy::source::{FileData, Place, Source, Step};
use cairnfs_base::types::error::{self, failed};
use cairnfs_base::types::{Cid, Ino, Name, acl, printable, printable_path};
use cairnfs_metadata::{Checks, NewNode, QuotaLimits, SetAttributes};
use cairnfs_vfs::{GraftContent, Making, OpenOptions, SetAttr, VfsError};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::vfs_failure;

use super::intake::{Intake, Role};
use super::interruption::Interruption;

/// The totals and the problems of the copies so far.
#[derive(Default)]
pub(crate) struct Copied {
    /// Number of names created, other than directories.
    pub files: u64,
    pub directories: u64,
    /// Number of inodes created, of which one with several names counts once.
    pub inodes: u64,
    /// Total size of the files created.
    pub bytes: u64,
    /// Size of the blocks that were loaded from the source.
    pub loaded_bytes: u64,
    /// Paths that the source cannot supply.
    pub damaged: Problems,
    /// Attributes that could not be set, and other differences from the source.
    pub warnings: Problems,
    /// Number of the `warnings` that are about a policy or a quota.
    pub unset_attributes: u64,
    /// The directories that have a quota in the source.
    quotas: Vec<PendingQuota>,
}

struct PendingQuota {
    path: Vec<u8>,
    ino: Ino,
    limits: String,
}

impl Copied {
    /// Gives the copied directories their quotas. The tree must have its final name.
    pub fn set_quotas(&mut self, volume: &Volume) {
        for PendingQuota { path, ino, limits } in std::mem::take(&mut self.quotas) {
            let limits = limits.parse::<QuotaLimits>().map_err(failed);
            let set = limits.and_then(|limits| volume.vfs.set_quota(ino, limits).map_err(failed));
            if let Err(error) = set {
                self.warnings.add(&path, format_args!("cannot set the quota: {error}"));
                self.unset_attributes += 1;
            }
        }
    }
}

/// Changes a node before it is created in a directory.
pub(crate) type Adjust<'a> = &'a mut dyn FnMut(&mut Node, Ino) -> error::Result<()>;

/// The unused name under which a tree is created.
pub(crate) struct NewEntry<'e> {
    /// The guard for creating that name.
    pub making: &'e Making,
    pub parent: Ino,
    pub name: &'e Name,
    /// The path by which reports name the top.
    pub shown_path: &'e [u8],
}

/// Copies trees into one volume. The hard links among all its copies are kept.
pub(crate) struct VolumeSink<'s> {
    volume: &'s Volume,
    interruption: &'s Interruption,
    /// Receives the totals so far. An error stops the copy.
    progress: &'s mut dyn FnMut(&Copied) -> error::Result<()>,
    /// The inode that was created for each group of hard links.
    links: HashMap<u64, Ino>,
    pub copied: Copied,
}

impl<'s> VolumeSink<'s> {
    pub fn new(
        volume: &'s Volume,
        interruption: &'s Interruption,
        progress: &'s mut dyn FnMut(&Copied) -> error::Result<()>,
    ) -> Self {
        Self { volume, interruption, progress, links: HashMap::new(), copied: Copied::default() }
    }

    pub fn report_progress(&mut self) -> error::Result<()> {
        (self.progress)(&self.copied)
    }

    /// Copies `source` to `entry`. What is damaged is reported and skipped, except that a top which
    /// cannot be created gives `Damaged`.
    pub fn copy(
        &mut self,
        source: &dyn Source,
        entry: &NewEntry<'_>,
        adjust: Adjust<'_>,
    ) -> Result<()> {
        let intake = Intake::new(self.volume, entry.making, self.interruption);
        let mut builder =
            TreeBuilder { sink: self, data: source.data(), top: entry, intake, adjust };
        source.walk(&mut |step| builder.step(step))?;
        if source.data().has_blocks() {
            builder.intake.flush()?;
        }
        Ok(())
    }
}

fn attributes_of(node: &Node) -> SetAttributes {
    let Node { mode, uid, gid, atime, mtime, btime, .. } = *node;
    SetAttributes { mode, uid, gid, atime, mtime, btime, ..SetAttributes::default() }
}

fn failure_at(path: &[u8]) -> impl Fn(VfsError) -> BackupError {
    move |error| {
        vfs_failure(error, &printable_path(if path.is_empty() { b"." } else { path })).into()
    }
}

/// Creates one tree.
struct TreeBuilder<'b, 's> {
    sink: &'b mut VolumeSink<'s>,
    data: &'b dyn FileData,
    top: &'b NewEntry<'b>,
    intake: Intake<'b>,
    adjust: Adjust<'b>,
}

impl TreeBuilder<'_, '_> {
    fn shown(&self, path: Vec<u8>) -> Vec<u8> {
        if path.is_empty() {
            self.top.shown_path.to_vec()
        } else {
            join(self.top.shown_path, &path)
        }
    }

    fn step(&mut self, step: Step) -> Result<Option<u64>> {
        match step {
            Step::Entry { place, path, mut node } => {
                self.sink.report_progress()?;
                let path = self.shown(path.to_bytes());
                let (parent, name) = match &place {
                    Some(Place { directory, name }) => (Ino(*directory), name),
                    None => (self.top.parent, self.top.name),
                };

                (self.adjust)(&mut node, parent)?;
                match catch_damage(self.create_entry(parent, name, &node, &path))? {
                    Ok(ino) => return Ok(Some(ino.0)),
                    Err(reason) if place.is_none() => return Err(BackupError::Damaged(reason)),
                    Err(reason) => self.sink.copied.damaged.add(&path, reason),
                }
            }
            Step::Filled { directory, path, node, .. } => {
                self.finish_directory(Ino(directory), &node, &self.shown(path.to_bytes()))?;
            }
            Step::Lost { path, reason } => {
                let path = self.shown(path.to_bytes());
                self.sink.copied.damaged.add(&path, reason);
            }
            Step::Block(block) => self.intake.add(block)?,
        }
        Ok(None)
    }

    /// Creates `node` as `name` in `parent`. Fails with `Damaged` if the source cannot supply it.
    fn create_entry(&mut self, parent: Ino, name: &Name, node: &Node, path: &[u8]) -> Result<Ino> {
        let volume = self.sink.volume;
        let ino = if let Some(&first) = node.link.and_then(|link| self.sink.links.get(&link)) {
            volume.vfs.link_ignoring_flags(first, parent, name).map_err(failure_at(path))?;
            // The kernel may have cached the link count of an earlier copy.
            volume.vfs.invalidate_attributes(first).map_err(failure_at(path))?;
            first
        } else {
            let ino = self.create_inode(parent, name, node, path)?;
            self.sink.links.extend(node.link.map(|link| (link, ino)));
            self.sink.copied.inodes += 1;
            ino
        };

        let copied = &mut self.sink.copied;
        copied.directories += u64::from(node.is_directory());
        copied.files += u64::from(!node.is_directory());
        copied.bytes += node.size();
        Ok(ino)
    }

    /// Creates a new inode. A file gets its data by the next flush of the intake.
    fn create_inode(&mut self, parent: Ino, name: &Name, node: &Node, path: &[u8]) -> Result<Ino> {
        let volume = self.sink.volume;
        let making = self.top.making;
        node.data().map(|content| self.data.check(content)).transpose()?;
        let new_node = NewNode {
            kind: node.kind,
            mode: node.mode.unwrap_or_else(|| node.default_mode()),
            umask: None,
            uid: node.uid.unwrap_or_else(|| rustix::process::geteuid().as_raw()),
            gid: node.gid.unwrap_or_else(|| rustix::process::getegid().as_raw()),
            rdev: node.rdev,
            target: node.target.clone(),
            now: volume.clock.now(),
        };

        // A directory starts with only its access ACL, because the flags among its other extended
        // attributes could forbid new entries.
        let mut xattrs = node.xattrs.clone();
        xattrs.retain(|(key, _)| !node.is_directory() || key == acl::ACCESS);
        let attributes = attributes_of(node);
        let grafted = making.graft(parent, name, &new_node, &attributes, &xattrs, None);
        let ino = grafted.map_err(failure_at(path))?;
        if parent == self.top.parent {
            // The kernel has not seen the creation, so its cached listing is out of date.
            volume.vfs.invalidate_listing(parent);
        }

        // The policy precedes the content, so that no copy goes to a backend that it excludes.
        if !node.policy.is_empty()
            && let Err(error) = making.set_policy(ino, &node.policy)
        {
            let reason = format!("cannot set the policy `{}`: {error}", printable(&node.policy));
            self.sink.copied.warnings.add(path, reason);
            self.sink.copied.unset_attributes += 1;
        }

        if let Some(content) = node.data()
            && let Err(error) = self.store_content(ino, content, Role::Data(attributes))
        {
            volume.remove_tree(parent, name, Checks::IgnoreFlags)?;
            return Err(error);
        }
        if let Some(origin) = node.origin.as_ref().filter(|_| !node.is_directory()) {
            making.set_origin(ino, origin, None).map_err(failure_at(path))?;
        }
        Ok(ino)
    }

    /// Stores the blocks of `content`, and attaches it to `ino` in the given role.
    fn store_content(&mut self, ino: Ino, content: &Content, role: Role) -> Result<()> {
        if let Some(stored) = &content.stored {
            let ImportContent { link, blocks, profile } = (**stored).clone();
            return Ok(self.intake.attach(ino, GraftContent { link, blocks, profile }, role)?);
        }

        if let (false, Role::Data(attributes)) = (self.data.has_blocks(), &role) {
            return self.write_content(ino, content, attributes);
        }

        let mut load = |id: &Cid| {
            let block = self.data.block(&content.root, id)?;
            self.sink.copied.loaded_bytes += block.len() as u64;
            self.sink.report_progress().map_err(BackupError::from)?;
            Ok(block)
        };
        // The outer error is a failure of the volume, and the inner one a failure of the source.
        Ok(self.intake.copy(ino, &content.root, role, &mut load)??)
    }

    /// Writes a content that has no blocks yet as a program would, so that the volume hashes it.
    fn write_content(
        &mut self,
        ino: Ino,
        content: &Content,
        attributes: &SetAttributes,
    ) -> Result<()> {
        let vfs = &self.sink.volume.vfs;
        let failure = failure_at(self.top.shown_path);
        let options = OpenOptions { write: true, ..OpenOptions::default() };
        let handle = vfs.open_file(ino, options).map_err(&failure)?;

        let mut end = 0;
        let written = self.data.read(content, &mut |offset, data| {
            end = vfs.write(handle, offset, data).map_err(&failure)?;
            self.sink.copied.loaded_bytes += data.len() as u64;
            Ok(self.sink.report_progress()?)
        });

        // Closing the file starts its commit, for which a change of attributes would have to wait.
        let finished = written.and_then(|()| {
            let set = SetAttr {
                // A hole at the end was not written.
                size: (end != content.size).then_some(content.size),
                mode: attributes.mode,
                atime: attributes.atime.map(Some),
                mtime: attributes.mtime.map(Some),
                ..SetAttr::default()
            };
            vfs.set_attributes(ino, &set).map(drop).map_err(&failure)
        });
        finished.and(vfs.release(handle).map_err(&failure))
    }

    /// Completes a directory that has all its entries.
    fn finish_directory(&mut self, ino: Ino, node: &Node, path: &[u8]) -> Result<()> {
        let volume = self.sink.volume;
        match (node.origin.clone(), &node.content) {
            (Some(origin), Some(block_file)) => {
                let stored = self.store_content(ino, block_file, Role::DirectoryNodes(origin));
                if let Err(reason) = catch_damage(stored)? {
                    let warning = format!("it gets a new CID: {reason}");
                    self.sink.copied.warnings.add(path, warning);
                }
            }
            (Some(origin), None) => {
                self.top.making.set_origin(ino, &origin, None).map_err(failure_at(path))?;
            }
            (None, _) => {}
        }

        let create_or_replace = (false, false);
        for (name, value) in node.ordinary_xattrs().filter(|(name, _)| name != acl::ACCESS) {
            let set =
                volume.namespace.set_xattr(ino, name, value, create_or_replace, volume.clock.now());
            set.map_err(VfsError::from).map_err(failure_at(path))?;
        }

        if !node.quota.is_empty() {
            let quota = PendingQuota { path: path.to_vec(), ino, limits: node.quota.clone() };
            self.sink.copied.quotas.push(quota);
        }

        // Adding the entries has changed the directory's times.
        let times = SetAttributes { atime: node.atime, mtime: node.mtime, ..Default::default() };
        volume.vfs.set_times(ino, &times).map_err(failure_at(path))?;
        if !node.flags().is_empty() {
            volume.vfs.set_inode_flags(ino, node.flags()).map_err(failure_at(path))?;
        }
        Ok(())
    }
}
