//! Carries out a [`Plan`], changing only what differs.
//!
//! A restored entry is built under a hidden name, and then renamed into place. Each file is replaced
//! atomically, but the tree is not. Running an interrupted restore again completes it. It restores
//! immutable and append-only flags, but never removes or overrides one.

use cairnfs_archive::copy::node::Node;
use cairnfs_archive::copy::rules::{LOG_IS_LOST, STALE_SIDECAR};
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed};
use cairnfs_base::types::{FileKind, Ino, Name, counted};
use cairnfs_metadata::{InodeFlags, MetadataError, TreeView};
use cairnfs_vfs::VfsError;
use cairnfs_volume::lookup::vfs_failure;
use cairnfs_volume::protocol::operations::restore_points::RestoredPath;

use super::copier::Copier;
use super::plan::{Change, Database, Plan, Planned, each_below};
use crate::files::names::{EntryPath, NameEditor};
use crate::files::staging::StagingName;
use crate::timeline::state::{joined, path_of};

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

/// Returns the number of a node of the current tree.
fn ino_of(node: &Node) -> Result<Ino> {
    node.inode.ok_or_else(|| failed("an entry of the volume has no inode"))
}

/// Carries out `plan`. `parent` is the directory of its destination.
pub(super) fn apply(
    plan: &Plan<'_>,
    editor: &NameEditor,
    parent: Ino,
    mut copier: Copier<'_>,
    report: &mut RestoredPath,
) -> Result<()> {
    let current = plan.current_tree()?;
    let mut in_place = InPlace {
        plan,
        editor,
        current: &current,
        copier: &mut copier,
        directory: Directory::new(parent),
        ancestors: Vec::new(),
        protected: ProtectedPaths::default(),
        report,
    };
    let walked = plan.walk(&current, &mut |planned| in_place.change(planned));

    let InPlace { directory, protected, .. } = in_place;
    let finished = copier.finish(&plan.source.top, plan.destination, report);
    walked.and(finished)?;
    directory.staging.close(plan.volume)?;
    protected.into_result(report.undo.as_deref().unwrap_or_default())
}

/// A plan that is being carried out.
struct InPlace<'r, 'c> {
    plan: &'r Plan<'r>,
    editor: &'r NameEditor,
    /// The tree as it was when the restore began.
    current: &'r TreeView<'r>,
    copier: &'r mut Copier<'c>,
    /// The directory of the next entry.
    directory: Directory,
    ancestors: Vec<Directory>,
    protected: ProtectedPaths,
    report: &'r mut RestoredPath,
}

impl InPlace<'_, '_> {
    fn change(&mut self, planned: Planned) -> Result<()> {
        let Planned { change, names, below_top, database } = planned;
        if let Some(database) = &database
            && (self.lacks_log(database.new.as_ref()) || !self.is_restored(database)?)
        {
            return Ok(());
        }

        let attributes_of = |old: Option<Node>| old.filter(|_| !self.plan.only_deleted);
        match change {
            Change::Write { new: Some(new), .. } | Change::Same { new, .. }
                if self.lacks_log(Some(&new)) =>
            {
                self.report_damage(&names, LOG_IS_LOST);
            }
            Change::Enter { old, new } => {
                self.enter_directory(attributes_of(old).as_ref(), &new, &names)?;
            }
            Change::Leave { old, new } => {
                self.leave_directory(attributes_of(old).as_ref(), &new, &names)?;
            }
            Change::Same { old, new } => self.restore_flags(&old, &new)?,
            Change::Existing(old) => {
                each_below(self.plan.source.tree, &old, &mut |_, node| {
                    self.report.existing += u64::from(!node.is_directory());
                    Ok(())
                })?;
            }
            Change::Write { old, new } => {
                let is_written = self.write(old, new.as_ref(), &names, &below_top)?;
                // A recreated database must not meet a later log, even if its own is lost.
                if let Some(new) = new.filter(|_| !is_written && database.is_some()) {
                    self.remove(&new, &names)?;
                }
            }
            Change::Ignored => self.report.ignored += 1,
            Change::Blocked { .. } => self.report.blocked += 1,
            Change::Newer(_) if !self.plan.deletes_newer() => self.report.kept += 1,
            Change::Newer(new) => self.remove(&new, &names)?,
            Change::Stale(new) => {
                self.remove(&new, &names)?;
                let path = [b"/", joined(&names).as_slice()].concat();
                self.copier.sink.copied.warnings.add(&path, STALE_SIDECAR);
            }
            Change::Damage(reason) => self.report_damage(&names, &reason),
        }
        Ok(())
    }

    fn report_damage(&mut self, names: &[Name], reason: &str) {
        let path = [b"/", joined(names).as_slice()].concat();
        self.copier.sink.copied.damaged.add(&path, reason);
    }

    /// Returns whether `new` is a database of which a saved sidecar cannot be read.
    fn lacks_log(&self, new: Option<&Node>) -> bool {
        let databases = &self.plan.findings.borrow().databases_without_log;
        new.and_then(|new| new.inode).is_some_and(|ino| databases.contains(&ino))
    }

    /// Returns whether a database in the present directory has its saved content by now.
    fn is_restored(&self, database: &Database) -> Result<bool> {
        match self.plan.volume.vfs.lookup(self.directory.staging.directory, &database.name) {
            Ok((_, inode)) => Ok(database.old.has_content_of(&Node::of_record(inode))),
            Err(VfsError::Metadata(MetadataError::NotFound)) => Ok(false),
            Err(error) => Err(failed(error)),
        }
    }

    /// Prepares a directory for the restore of its entries. `old` has the attributes to restore.
    fn enter_directory(&mut self, old: Option<&Node>, new: &Node, names: &[Name]) -> Result<()> {
        let vfs = &self.plan.volume.vfs;
        let ino = ino_of(new)?;
        self.copier.sink.report_progress()?;

        let mut entered = Directory::new(ino);
        if let Some(old) =
            old.filter(|old| new.flags().is_empty() && !old.has_ordinary_attributes_of(new))
            && let Some(attributes) = old.saved_attributes()
        {
            // The policy comes first, so that the files below are not replicated by another rule.
            if old.policy != new.policy {
                vfs.restore_rule(ino, &old.policy)
                    .map_err(|error| vfs_failure(error, &path_of(names)))?;
            }
            // So does the mode, so that restored files are never more exposed than before.
            entered.is_changed = vfs.restrict_directory_to(ino, &attributes)?;
        }

        self.ancestors.push(std::mem::replace(&mut self.directory, entered));
        Ok(())
    }

    /// Gives a directory whose entries have been restored the attributes of `old`.
    fn leave_directory(&mut self, old: Option<&Node>, new: &Node, names: &[Name]) -> Result<()> {
        let volume = self.plan.volume;
        let Some(parent) = self.ancestors.pop() else { return Ok(()) };
        let finished = std::mem::replace(&mut self.directory, parent);

        if let Some(old) = old
            && let Some(attributes) = old.saved_attributes()
        {
            let attributes_match = old.has_ordinary_attributes_of(new);
            let mtime_matches = !finished.is_changed && old.mtime == new.mtime;
            if !new.flags().is_empty() {
                if !attributes_match {
                    self.protected.add(path_of(names));
                }
            } else if !mtime_matches || !attributes_match {
                let restored =
                    volume.vfs.restore_attributes(ino_of(new)?, &attributes, &old.policy);
                restored.map_err(|error| vfs_failure(error, &path_of(names)))?;
            }
            self.restore_flags(old, new)?;
        }
        finished.staging.close(volume)
    }

    /// Gives `new` the flags of `old`, unless it has flags of its own.
    fn restore_flags(&self, old: &Node, new: &Node) -> Result<()> {
        if old.flags().is_empty() || !new.flags().is_empty() {
            return Ok(());
        }
        self.plan.volume.vfs.set_inode_flags(ino_of(new)?, old.flags()).map_err(failed)
    }

    /// Returns the entry at `names`, which is `new`, unless a flag forbids changing it or removing
    /// anything below it.
    fn changeable_entry(
        &mut self,
        names: &[Name],
        new: Option<&Node>,
    ) -> Result<Option<EntryPath>> {
        let Some((name, parents)) = names.split_last() else { return Ok(None) };
        let parent = self.directory.staging.directory;
        let mut is_protected =
            match self.plan.volume.namespace.tree.permit_entry_change(parent, name) {
                Err(MetadataError::NotPermitted(_)) => true,
                permitted => permitted.map(|()| false)?,
            };
        if let Some(new) = new {
            each_below(self.current, new, &mut |_, node| {
                is_protected |= !node.flags().is_empty();
                Ok(())
            })?;
        }

        let display_path = path_of(names);
        if is_protected {
            self.protected.add(display_path);
            return Ok(None);
        }
        Ok(Some(EntryPath { parents: parents.to_vec(), parent, name: name.clone(), display_path }))
    }

    fn remove(&mut self, new: &Node, names: &[Name]) -> Result<()> {
        let Some(entry) = self.changeable_entry(names, Some(new))? else { return Ok(()) };
        refuse_if_opened(self.plan, self.current, new, &entry)?;
        self.editor.remove_all(self.plan.volume, &entry, new.kind)?;
        self.report.removed += 1;
        self.directory.is_changed = true;
        Ok(())
    }

    /// Puts `old` at `names`, in place of `new`. Returns whether it has done so.
    fn write(
        &mut self,
        old: Node,
        new: Option<&Node>,
        names: &[Name],
        below_top: &[u8],
    ) -> Result<bool> {
        let Some(entry) = self.changeable_entry(names, new)? else { return Ok(false) };
        let Self { plan, editor, current, copier, directory, .. } = self;
        let is_written = directory.staging.with_hidden_name(plan.volume, |hidden| {
            let source = plan.source.below(below_top, old);
            if !copier.copy(source, new, &entry, hidden, below_top.is_empty())? {
                return Ok(false);
            }

            match new {
                Some(new) => {
                    refuse_if_opened(plan, current, new, &entry)?;
                    replace(plan, editor, hidden, new, &entry)?;
                }
                None => editor.publish(plan.volume, hidden, &entry)?,
            }
            Ok(true)
        })?;

        self.report.replaced += u64::from(is_written && new.is_some());
        self.directory.is_changed |= is_written;
        Ok(is_written)
    }
}

/// Fails if a program has opened `new`, or a file below it, for writing since the plan was checked.
fn refuse_if_opened(
    plan: &Plan<'_>,
    current: &TreeView<'_>,
    new: &Node,
    entry: &EntryPath,
) -> Result<()> {
    let open_files = plan.volume.vfs.files_open_for_writing();
    if open_files.is_empty() {
        return Ok(());
    }

    each_below(current, new, &mut |_, node| {
        if !node.inode.is_some_and(|ino| open_files.contains(&ino)) {
            return Ok(());
        }
        let path = &entry.display_path;
        Err(busy(format!("the restore has stopped at {path}, where a program has begun to write"))
            .with_hint("stop the program, and run the restore again to complete it"))
    })
}

/// Renames the copy `hidden` over `entry`, which is `new`.
fn replace(
    plan: &Plan<'_>,
    editor: &NameEditor,
    hidden: &Name,
    new: &Node,
    entry: &EntryPath,
) -> Result<()> {
    let volume = plan.volume;
    let (ino, copy) = volume.vfs.lookup(entry.parent, hidden)?;
    if copy.kind == FileKind::Directory || new.is_directory() {
        editor.remove_all(volume, entry, new.kind)?;
    }

    // The mount refuses to rename an immutable or append-only file, so the flags are set afterwards.
    let view = volume.namespace.views.now()?;
    let flags = Node::load(&view, ino)?.flags();
    volume.vfs.set_inode_flags(ino, InodeFlags::default())?;
    let mut result = editor.replace(volume, hidden, entry);
    // Like any save, the rename has passed on the rule of the file that it replaced.
    if result.is_ok() && copy.policy.is_empty() && !new.policy.is_empty() {
        result = volume.vfs.restore_rule(ino, "").map_err(failed);
    }
    if !flags.is_empty() {
        volume.vfs.set_inode_flags(ino, flags)?;
    }
    result
}
