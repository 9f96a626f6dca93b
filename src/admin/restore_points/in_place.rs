//! Makes a part of the current tree equal to an earlier state, changing only what differs.
//!
//! The two trees are compared entry by entry. In each compared pair, `old` is the entry of the
//! earlier state, which is to be restored, and `new` is the current one. A restored entry is built
//! under a hidden name, and then renamed into place.
//!
//! Each file is replaced atomically, but the tree is not. Running an interrupted restore again
//! completes it. It restores immutable and append-only flags, but never removes or overrides one.

use cairnfs_base::types::error::{Error, ErrorCode, Result, failed};
use cairnfs_base::types::{Ino, Name, counted};
use cairnfs_metadata::{
    Compared, Comparison, InodeFlags, MetadataError, Pair, Restoration, TreeCounts, TreeNode,
    TreeView,
};
use cairnfs_vfs::HIDDEN;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::vfs_failure;
use cairnfs_volume::protocol::operations::restore_points::RestoredPath;

use super::select::path_of;
use crate::files::names::{EntryPath, NameEditor};
use crate::files::staging::StagingName;

/// A directory that exists in both trees.
struct Directory {
    /// The hidden name under which its restored entries are built.
    staging: StagingName,
    /// The restore has changed its mode, or its entries and with them its modification time.
    is_changed: bool,
}

impl Directory {
    fn new(ino: Ino) -> Self {
        Self { staging: StagingName::new(ino), is_changed: false }
    }
}

/// The paths that differ, but that an immutable or append-only flag keeps from being restored.
#[derive(Default)]
struct ProtectedPaths {
    count: u64,
    first: Option<String>,
}

impl ProtectedPaths {
    fn add(&mut self, path: String) {
        self.count += 1;
        self.first.get_or_insert(path);
    }

    /// Fails if any path was protected. `undo` names the restore point from before the restore.
    fn into_result(self, undo: &str) -> Result<()> {
        let Some(first) = self.first else { return Ok(()) };
        let text = format!(
            "{} not restored, beginning with {first}: {}",
            counted(self.count, "path was", "paths were"),
            InodeFlags::REASON
        );
        Err(Error::new(ErrorCode::Denied, text).with_hint(format!(
            "as root, remove the flag with `chattr -ia` and restore again, or restore a copy with \
             --to; everything else was restored, and {undo} has the state before that"
        )))
    }
}

/// Compares the attributes, apart from the immutable and append-only flags.
fn has_same_attributes(old: &TreeNode, new: &TreeNode) -> bool {
    old.has_attributes_of(new) || old.without_flags().has_attributes_of(&new.without_flags())
}

/// Copies an inode, and everything below it, to a new name in a directory.
type CopyTree<'c> = &'c mut dyn FnMut(Ino, Ino, &Name) -> Result<()>;

/// One restore in place.
pub(super) struct InPlace<'r, 'v> {
    pub volume: &'r Volume,
    pub editor: &'r NameEditor,
    /// The earlier tree.
    pub view: &'r TreeView<'v>,
    /// Makes the copies if `view` is of another volume, whose contents this one cannot refer to.
    pub copy_from_other_volume: Option<CopyTree<'r>>,
    /// Whether to remove the names that the earlier tree lacks.
    pub deletes_extra_names: bool,
    pub restoration: &'r mut Restoration,
    pub report: &'r mut RestoredPath,
    /// Receives the number of files so far. An error stops the restore.
    pub progress: &'r mut dyn FnMut(u64) -> Result<()>,
}

impl InPlace<'_, '_> {
    /// Restores the inode `top` of the earlier tree at `path`, whose directory is `parent`.
    pub fn run(&mut self, top: Ino, parent: Ino, path: &[Name]) -> Result<()> {
        let result = self.walk(top, parent, path);
        // A file's cached link count may predate the hard links that the restore has added to it.
        for ino in self.restoration.links.values() {
            self.volume.vfs.invalidate_attributes(*ino).map_err(failed)?;
        }
        result
    }

    /// Compares the two trees from `top` down, and changes each entry that differs.
    fn walk(&mut self, top: Ino, parent: Ino, path: &[Name]) -> Result<()> {
        let volume = self.volume;
        let current = volume.namespace.views.now().map_err(failed)?;
        let existing = current.resolve(Ino::ROOT, path).map_err(failed)?;
        let mut walk = Comparison::new(self.view, Some(top), &current, existing).map_err(failed)?;
        let mut directory = Directory::new(parent);
        let mut ancestors = Vec::new();
        let mut protected = ProtectedPaths::default();
        while let Some(step) = walk.step().map_err(failed)? {
            let names = path.iter().chain(walk.names());
            match step {
                Compared::Entry(pair) => match (&pair.old, &pair.new) {
                    (Some(old), Some(new)) if old.is_directory() && new.is_directory() => {
                        let entered = self.enter_directory(old, new, names)?;
                        ancestors.push(std::mem::replace(&mut directory, entered));
                        walk.enter(pair);
                    }
                    (Some(old), Some(new)) if self.is_unchanged(old, new) => {
                        self.restore_flags(old, new)?;
                    }
                    _ => self.restore_entry(
                        &pair,
                        &mut directory,
                        names.cloned().collect(),
                        &mut protected,
                    )?,
                },
                Compared::Leave(Pair { old, new }) => {
                    let Some(parent_directory) = ancestors.pop() else { break };
                    let Some(old) = old else { break };
                    let Some(new) = new else { break };
                    let finished = std::mem::replace(&mut directory, parent_directory);
                    self.leave_directory(&finished, &old, &new, names, &mut protected)?;
                    finished.staging.close(volume)?;
                }
            }
        }

        directory.staging.close(volume)?;
        protected.into_result(self.report.undo.as_deref().unwrap_or_default())
    }

    /// Returns whether `new` equals `old`, apart from its flags. A file that awaits recovered
    /// writes never does, because they may still change its content.
    fn is_unchanged(&self, old: &TreeNode, new: &TreeNode) -> bool {
        old.has_content_of(new)
            && has_same_attributes(old, new)
            && !self.volume.vfs.awaits_patches(new.ino)
    }

    /// Prepares a directory that both trees have for the restore of its entries.
    fn enter_directory<'n>(
        &mut self,
        old: &TreeNode,
        new: &TreeNode,
        names: impl Iterator<Item = &'n Name>,
    ) -> Result<Directory> {
        let vfs = &self.volume.vfs;
        (self.progress)(self.report.files)?;

        // The policy comes first, so that the files below are not replicated by another rule.
        if old.inode.policy != new.inode.policy && new.flags().is_empty() {
            vfs.restore_rule(new.ino, &old.inode.policy)
                .map_err(|error| vfs_failure(error, &path_of(names)))?;
        }

        // The mode is restricted first too, so that restored files are never more exposed than
        // before.
        let is_restricted = new.flags().is_empty()
            && !has_same_attributes(old, new)
            && vfs.restrict_directory_to(new.ino, old).map_err(failed)?;
        Ok(Directory { is_changed: is_restricted, ..Directory::new(new.ino) })
    }

    /// Restores the attributes of a directory whose entries have been restored.
    fn leave_directory<'n>(
        &self,
        directory: &Directory,
        old: &TreeNode,
        new: &TreeNode,
        names: impl Iterator<Item = &'n Name>,
        protected: &mut ProtectedPaths,
    ) -> Result<()> {
        let mtime_matches = !directory.is_changed && old.inode.mtime == new.inode.mtime;
        let attributes_match = has_same_attributes(old, new);
        if !new.flags().is_empty() {
            if !attributes_match {
                protected.add(path_of(names));
            }
        } else if !mtime_matches || !attributes_match {
            self.volume
                .vfs
                .restore_attributes(new.ino, old)
                .map_err(|error| vfs_failure(error, &path_of(names)))?;
        }

        self.restore_flags(old, new)
    }

    /// Gives `new` the flags of `old`, unless it has flags of its own.
    fn restore_flags(&self, old: &TreeNode, new: &TreeNode) -> Result<()> {
        if old.flags().is_empty() || !new.flags().is_empty() {
            return Ok(());
        }
        self.volume.vfs.set_inode_flags(new.ino, old.flags()).map_err(failed)
    }

    /// Returns whether a flag forbids changing `entry`, or removing anything below it.
    fn is_protected(
        &self,
        entry: &EntryPath,
        new: Option<&TreeNode>,
    ) -> Result<bool, MetadataError> {
        match self.volume.namespace.tree.permit_entry_change(entry.parent, &entry.name) {
            Err(MetadataError::NotPermitted(_)) => return Ok(true),
            permitted => permitted?,
        }

        let Some(top) = new.filter(|new| new.is_directory() && self.deletes_extra_names) else {
            return Ok(false);
        };

        let current = self.volume.namespace.views.now()?;
        let mut walk = Comparison::new(&current, Some(top.ino), &current, None)?;
        while let Some(step) = walk.step()? {
            let Compared::Entry(pair) = step else { continue };
            match &pair.old {
                Some(node) if !node.flags().is_empty() => return Ok(true),
                Some(node) if node.is_directory() => walk.enter(pair),
                _ => {}
            }
        }

        Ok(false)
    }

    /// Creates, replaces or removes one entry of `directory`. `names` is the entry's whole path.
    fn restore_entry(
        &mut self,
        pair: &Pair,
        directory: &mut Directory,
        mut names: Vec<Name>,
        protected: &mut ProtectedPaths,
    ) -> Result<()> {
        let volume = self.volume;
        let what = path_of(&names);

        // A hidden name belongs to an import or upload that was in progress.
        let is_visible = |name: &mut Name| !name.as_bytes().starts_with(HIDDEN.as_bytes());
        let Some(name) = names.pop_if(is_visible) else { return Ok(()) };
        let entry = EntryPath {
            parents: names,
            parent: directory.staging.directory,
            name,
            display_path: what,
        };

        // Leave the entry alone if its earlier content is lost or unreachable. That does not matter
        // if only the attributes differ, because the file is then as readable afterwards as now.
        if let Some(old) = &pair.old
            && !pair.new.as_ref().is_some_and(|new| old.has_content_of(new))
            && self
                .restoration
                .skips(&volume.namespace.deltas, old.ino, &old.inode)
                .map_err(failed)?
        {
            return Ok(());
        }

        let would_change = pair.old.is_some() || self.deletes_extra_names;
        if would_change && self.is_protected(&entry, pair.new.as_ref()).map_err(failed)? {
            protected.add(entry.display_path);
            return Ok(());
        }

        match (&pair.old, &pair.new) {
            (Some(old), None) => {
                let editor = self.editor;
                directory
                    .staging
                    .create(volume, editor, &entry, |name| self.copy(old, &entry, name))?;
            }
            (Some(_), Some(new)) if new.is_directory() && !self.deletes_extra_names => {
                self.report.blocked += 1;
                return Ok(());
            }
            (Some(old), Some(new)) => {
                directory
                    .staging
                    .with_hidden_name(volume, |staged| self.replace(old, new, &entry, staged))?;
                self.report.replaced += 1;
            }
            (None, Some(new)) if self.deletes_extra_names => {
                self.editor.remove_all(volume, &entry, new.inode.kind)?;
                self.report.removed += 1;
            }
            (None, _) => {
                self.report.kept += 1;
                return Ok(());
            }
        }

        directory.is_changed = true;
        Ok(())
    }

    /// Copies `old` to the hidden name `staged`, and renames it over `entry`, which is `new`.
    fn replace(
        &mut self,
        old: &TreeNode,
        new: &TreeNode,
        entry: &EntryPath,
        staged: &Name,
    ) -> Result<()> {
        let volume = self.volume;
        self.copy(old, entry, staged)?;
        if old.is_directory() || new.is_directory() {
            self.editor.remove_all(volume, entry, new.inode.kind)?;
        }

        // The mount refuses to rename an immutable or append-only file, so the flags are set
        // afterwards.
        let ino = volume.namespace.lookup(entry.parent, staged).map_err(failed)?.ino;
        volume.vfs.set_inode_flags(ino, InodeFlags::default()).map_err(failed)?;
        let mut result = self.editor.replace(volume, staged, entry);
        // Like any save, the rename has passed on the rule of the file that it replaced.
        if result.is_ok() && old.inode.policy.is_empty() && !new.inode.policy.is_empty() {
            result = volume.vfs.restore_rule(ino, "").map_err(failed);
        }
        if !old.flags().is_empty() {
            volume.vfs.set_inode_flags(ino, old.flags()).map_err(failed)?;
        }
        result
    }

    /// Copies `old` and everything below it to `name`, beside `entry`.
    fn copy(&mut self, old: &TreeNode, entry: &EntryPath, name: &Name) -> Result<()> {
        if let Some(copy) = &mut self.copy_from_other_volume {
            return copy(old.ino, entry.parent, name);
        }

        let files_before = self.report.files;
        let progress = &mut self.progress;
        let mut on_page = |counts: &TreeCounts| {
            progress(files_before + counts.files)
                .map_err(|error| std::io::Error::other(error).into())
        };
        let pending_entry = self.volume.vfs.begin_making(entry.parent, name);
        let copied = pending_entry.copy_from(
            self.view,
            old.ino,
            entry.parent,
            name,
            self.restoration,
            &mut on_page,
        );

        let counts = copied.map_err(|error| vfs_failure(error, &entry.display_path))?;
        self.report.files += counts.files;
        self.report.directories += counts.directories;
        self.report.bytes += counts.bytes;
        Ok(())
    }
}
