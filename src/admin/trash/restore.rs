//! `cairn trash restore`, by CID or by last known path.
//!
//! The *trash* consists of the contents that no file refers to any more, and that garbage
//! collection has not deleted yet.
//!
//! The trash has no names. A restore by path reconstructs names and attributes from older states of
//! the metadata, the restore points and the local checkpoints, as far as those still have them. It
//! builds each entry under a hidden staging name, and never replaces an existing entry.

use std::collections::BTreeMap;

use cairnfs_base::content::Link;
use cairnfs_base::types::error::{Error, Result, damaged, failed, not_found, usage};
use cairnfs_base::types::{Cid, FileKind, Ino, Name, printable_path};
use cairnfs_metadata::{
    ContentRecord, InodeRecord, MetadataError, NewNode, Restoration, SetAttributes, TreeNode,
    TreeView,
};
use cairnfs_replication::ReplicationError;
use cairnfs_vfs::{GraftContent, VfsError};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::{split_path, vfs_failure};
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::gc::{
    RestoreTrash, RestoreTrashPath, RestoredFile, RestoredFiles,
};
use cairnfs_volume::spool::Spool;

use super::deleted::{deleted_along, deleted_since};
use super::list::{Batch, parse_cid};
use crate::backup::interruption::Interruption;
use crate::backup::transfer::create_atomically;
use crate::files::names::{EntryPath, NameEditor};
use crate::files::staging::StagingName;
use crate::operation::{Context, Operation, Registered, register};
use crate::pin::select::stored_cid_version;
use crate::restore_points::restore::create_directory;

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<RestoreTrash>(), register::<RestoreTrashPath>()];

/// Number of contents for which one search finds the paths.
const SEARCH_BATCH: usize = 20_000;
/// Maximum number of files of one restore, all of which are held in memory.
const MAX_FILES: usize = 100_000;
/// Number of restore points in which the attributes of a file are searched.
const MAX_POINTS: usize = 8;
/// Number of skipped files that the report names.
const MAX_LISTED_FILES: usize = 100;

/// The permission bits of the owner.
const OWNER_BITS: u32 = 0o700;
/// The permission bits and the sticky bit, without setuid and setgid.
const UNPRIVILEGED_BITS: u32 = 0o1777;

/// Describes a new inode that only its owner can access. It gets the user and group of `owner`, or
/// else those of this process.
fn private_node(volume: &Volume, kind: FileKind, owner: Option<&InodeRecord>) -> NewNode {
    NewNode {
        kind,
        mode: if kind == FileKind::Directory { 0o700 } else { 0o600 },
        umask: None,
        uid: owner.map_or_else(|| rustix::process::geteuid().as_raw(), |inode| inode.uid),
        gid: owner.map_or_else(|| rustix::process::getegid().as_raw(), |inode| inode.gid),
        rdev: 0,
        target: Vec::new(),
        now: volume.clock.now(),
    }
}

/// Returns the mode and modification time to take over from `old`, or none if it is unknown.
fn restored_attributes(old: Option<&InodeRecord>) -> SetAttributes {
    let Some(old) = old else { return SetAttributes::default() };

    // An ACL is not restored, and without it the mode could grant more than it did.
    let mode_mask = if old.has_xattrs { OWNER_BITS } else { UNPRIVILEGED_BITS };
    SetAttributes {
        mode: Some(old.mode & mode_mask),
        mtime: Some(old.mtime),
        ..SetAttributes::default()
    }
}

/// Creates an inode that has no content, as a checkpoint describes it.
fn create_empty(
    volume: &Volume,
    parent: Ino,
    name: &Name,
    old: &InodeRecord,
) -> Result<Ino, VfsError> {
    let private = private_node(volume, old.kind, Some(old));
    let node = NewNode { rdev: old.rdev, target: old.target.clone(), ..private };
    let creator = volume.vfs.begin_making(parent, name);
    let ino = creator.graft(parent, name, &node, &restored_attributes(Some(old)), &[], None)?;
    if !old.policy.is_empty() {
        creator.set_policy(ino, &old.policy)?;
    }
    Ok(ino)
}

fn check_file_limit(files: usize) -> Result<()> {
    if files <= MAX_FILES {
        return Ok(());
    }
    Err(usage(format!("the trash has more than {MAX_FILES} files there"))
        .with_hint("use `cairn restore`, or restore one subdirectory at a time"))
}

/// Returns the record of the content `root`, or `None` if it is unknown or has no good copy.
fn find_restorable(volume: &Volume, root: &Cid) -> Result<Option<ContentRecord>> {
    let record = volume.namespace.content(root).map_err(failed)?;
    Ok(record.filter(|record| record.good_copies().next().is_some()))
}

fn require_restorable(volume: &Volume, root: &Cid) -> Result<ContentRecord> {
    find_restorable(volume, root)?.ok_or_else(|| {
        not_found(format!(
            "{root} is unknown or was already collected; `cairn trash ls` lists what can be restored"
        ))
    })
}

fn incomplete_content(root: Cid, path: &str, error: ReplicationError) -> Error {
    damaged(format!("{path}: {root} is no longer complete: {error}")).caused_by(error)
}

/// Creates the file `name` in `parent` with the content `root`. The file keeps the policy that the
/// content had, and gets the attributes of `old` if they are known. `path` is for error messages.
fn create_file(
    volume: &Volume,
    root: Cid,
    record: &ContentRecord,
    parent: Ino,
    name: &Name,
    old: Option<&InodeRecord>,
    path: &str,
) -> Result<()> {
    let is_own_profile = record.profile == volume.identity.profile;
    let content = GraftContent {
        link: Link { cid: root, size: record.size, tsize: record.tsize },
        blocks: record.blocks,
        profile: if is_own_profile { String::new() } else { record.profile.clone() },
    };

    let attributes = restored_attributes(old);
    let node = private_node(volume, FileKind::File, old);
    let creator = volume.vfs.begin_making(parent, name);
    let own_rule = old.map_or("", |old| old.policy.as_str());
    let saved_policy = volume.replicator.policies().of(&record.policies);
    let created = volume.vfs.rule_to_keep(&saved_policy, parent, own_rule).and_then(|rule| {
        let ino = creator.graft(parent, name, &node, &attributes, &[], None)?;
        // Set the policy before the content, because the content's upload starts at once.
        let rule = rule.as_deref().unwrap_or(own_rule);
        if !rule.is_empty() {
            creator.set_policy(ino, rule)?;
        }
        creator.fill(ino, &content, &attributes)
    });
    created.map_err(|error| vfs_failure(error, path))
}

impl Operation for RestoreTrash {
    fn run(self, Context { volume, mountpoint, .. }: Context<'_>) -> Result<RestoredFile> {
        let root = stored_cid_version(volume, parse_cid(&self.cid)?)?;
        let record = require_restorable(volume, &root)?;
        let (mut parents, path) = split_path(&self.path)?;
        let name = parents
            .pop()
            .ok_or_else(|| usage("the destination must be a new path, not the root"))?;
        let parent = volume.vfs.resolve(&parents).map_err(|e| vfs_failure(e, &path))?;
        if volume.vfs.lookup(parent, &name).is_ok() {
            return Err(usage(format!("{path} already exists; choose a new path")));
        }

        let _gc_pause = volume.store.hold();
        volume
            .replicator
            .fetch_all(&[root])
            .map_err(|error| incomplete_content(root, &path, error))?;
        let spool = Spool::new(&volume.dir).map_err(failed)?;
        create_atomically(volume, mountpoint, &self.path, spool, |_, parent, name| {
            create_file(volume, root, &record, parent, name, None, &path)
        })?;
        let copies_elsewhere = record.good_copies().count();
        Ok(RestoredFile { path, cid: root.to_string(), size: record.size, copies_elsewhere })
    }
}

/// Returns the root CID of an inode, unless it is empty.
fn content_root(inode: &InodeRecord) -> Option<Cid> {
    if inode.size > 0 { inode.content } else { None }
}

/// Returns a key that is greater for a newer state of a path.
fn recency(inode: &InodeRecord) -> impl Ord {
    (inode.ctime.as_nanos(), inode.version)
}

/// Returns whether `candidate` should be restored instead of `current`, the best inode found for
/// its path so far.
fn supersedes(
    volume: &Volume,
    candidate: &InodeRecord,
    current: Option<&InodeRecord>,
) -> Result<bool> {
    let Some(root) = content_root(candidate) else {
        let needs_content = candidate.kind == FileKind::File && candidate.size > 0;
        return Ok(current.is_none() && !needs_content);
    };
    let is_newer = current.is_none_or(|current| recency(current) < recency(candidate));
    Ok(is_newer && find_restorable(volume, &root)?.is_some())
}

/// Returns the newest trashed file of each path at or below `top`, by its path below `top`.
fn files_below(volume: &Volume, top: &[Name]) -> Result<BTreeMap<Vec<Name>, InodeRecord>> {
    let mut newest_files = BTreeMap::<_, InodeRecord>::new();
    let mut after = None;
    loop {
        let batch = Batch::read(volume, after, SEARCH_BATCH, usize::MAX)?;
        for file in batch.deleted.files.into_values() {
            if !file.is_rooted {
                continue;
            }
            let Some(relative_path) = file.names.strip_prefix(top) else { continue };
            if newest_files
                .get(relative_path)
                .is_none_or(|current| recency(current) < recency(&file.inode))
            {
                newest_files.insert(relative_path.to_vec(), file.inode);
            }
        }

        check_file_limit(newest_files.len())?;
        after = batch.next;
        if after.is_none() {
            return Ok(newest_files);
        }
    }
}

/// A directory that was created with the attributes that a restore point has for it.
struct RecreatedDirectory {
    ino: Ino,
    old: TreeNode,
}

/// An inode in one of the restore points of a [`PathRestore`].
struct SavedNode {
    /// The index of the point in [`PathRestore::points`].
    point_index: usize,
    node: TreeNode,
}

/// The state of a restore of the tree at `source` to `destination`.
struct PathRestore<'v> {
    volume: &'v Volume,
    editor: NameEditor,
    source: Vec<Name>,
    destination: Vec<Name>,
    /// The newest restore points that have `source`. They know the attributes that the trash lacks.
    points: Vec<TreeView<'v>>,
    /// The deleted inodes that the checkpoints know, by their paths.
    deleted: &'v BTreeMap<Vec<Name>, InodeRecord>,
    staging: StagingName,
    /// The directories recreated from a restore point. Their attributes are set last, because
    /// adding entries changes their times.
    directories: Vec<RecreatedDirectory>,
    report: RestoredFiles,
}

impl<'v> PathRestore<'v> {
    /// Opens the newest restore points that have `path`, at most [`MAX_POINTS`].
    fn open_points_containing(
        volume: &'v Volume,
        path: &[Name],
    ) -> Result<Vec<TreeView<'v>>, MetadataError> {
        let mut views = Vec::new();
        for point in volume.namespace.points.list().all.iter().rev() {
            let view = match volume.namespace.views.at(point.number) {
                Err(MetadataError::NotFound) => continue,
                view => view?,
            };
            if view.resolve(Ino::ROOT, path)?.is_some() {
                views.push(view);
            }

            if views.len() == MAX_POINTS {
                break;
            }
        }

        Ok(views)
    }

    /// Returns the former path of the entry that is restored to `names`.
    fn source_of(&self, names: &[Name]) -> Option<Vec<Name>> {
        match names.strip_prefix(self.destination.as_slice()) {
            Some(relative_path) => Some([self.source.as_slice(), relative_path].concat()),
            None => self.source.starts_with(names).then(|| names.to_vec()),
        }
    }

    /// Finds the inode that is restored to `names`, in the newest point where `is_match` accepts
    /// it.
    fn find_saved(
        &self,
        names: &[Name],
        is_match: impl Fn(&InodeRecord) -> bool,
    ) -> Result<Option<SavedNode>, MetadataError> {
        let Some(path) = self.source_of(names) else { return Ok(None) };
        for (point_index, view) in self.points.iter().enumerate() {
            let Some(ino) = view.resolve(Ino::ROOT, &path)? else { continue };
            let node = TreeNode::load(view, ino)?;
            if is_match(&node.inode) {
                return Ok(Some(SavedNode { point_index, node }));
            }
        }
        Ok(None)
    }

    /// Describes the entry at `names`, and moves the staging name to its directory `parent`.
    fn prepare_entry(&mut self, parent: Ino, names: &[Name]) -> Result<EntryPath> {
        if self.staging.directory != parent {
            let previous = std::mem::replace(&mut self.staging, StagingName::new(parent));
            previous.close(self.volume)?;
        }

        let bytes: Vec<&[u8]> = names.iter().map(Name::as_bytes).collect();
        let (name, parents) = names.split_last().ok_or_else(|| usage("the root exists"))?;
        let display_path = printable_path(&bytes.join(&b'/'));
        Ok(EntryPath { parents: parents.to_vec(), parent, name: name.clone(), display_path })
    }

    /// Returns the directory at `names`, or `None` if a part of that path is not a directory.
    ///
    /// Missing directories are created with their attributes from a restore point, or else from a
    /// checkpoint. If neither has them, they are private to the owner of the inode `owner`.
    fn ensure_directory(&mut self, names: &[Name], owner: &InodeRecord) -> Result<Option<Ino>> {
        let volume = self.volume;
        let mut parent = Ino::ROOT;
        for (depth, name) in names.iter().enumerate() {
            match volume.vfs.lookup(parent, name) {
                Ok((ino, inode)) if inode.kind == FileKind::Directory => {
                    parent = ino;
                    continue;
                }
                Ok(_) => return Ok(None),
                Err(VfsError::Metadata(MetadataError::NotFound)) => {}
                Err(error) => return Err(failed(error)),
            }

            let prefix = &names[..=depth];
            let entry = self.prepare_entry(parent, prefix)?;
            let saved = self.find_saved(prefix, |inode| inode.kind == FileKind::Directory);
            let saved = saved.map_err(failed)?.map(|saved| saved.node);
            let deleted = self.source_of(prefix).and_then(|path| self.deleted.get(&path));
            parent = self.staging.create(volume, &self.editor, &entry, |staging_name| {
                let created = if let Some(old) = &saved {
                    create_directory(volume, parent, staging_name, old)
                } else if let Some(old) = deleted.filter(|old| old.kind == FileKind::Directory) {
                    create_empty(volume, parent, staging_name, old)
                } else {
                    let node = private_node(volume, FileKind::Directory, Some(owner));
                    let creator = volume.vfs.begin_making(parent, staging_name);
                    creator.graft(parent, staging_name, &node, &SetAttributes::default(), &[], None)
                };
                created.map_err(|error| vfs_failure(error, &entry.display_path))
            })?;

            self.directories.extend(saved.map(|old| RecreatedDirectory { ino: parent, old }));
            self.report.directories += 1;
        }

        Ok(Some(parent))
    }

    /// Restores the inode `old` at `relative_path` below the destination, if that name is free.
    fn restore(&mut self, relative_path: &[Name], old: &InodeRecord) -> Result<()> {
        let volume = self.volume;
        let names = [self.destination.as_slice(), relative_path].concat();
        if old.kind == FileKind::Directory {
            return self.ensure_directory(&names, old).map(drop);
        }

        let Some((name, parents)) = names.split_last() else { return Ok(()) };
        let parent = self.ensure_directory(parents, old)?;
        let Some(parent) = parent.filter(|ino| volume.vfs.lookup(*ino, name).is_err()) else {
            self.report.existing += 1;
            return Ok(());
        };

        let entry = self.prepare_entry(parent, &names)?;
        let Some(root) = content_root(old) else {
            self.staging.create(volume, &self.editor, &entry, |staging_name| {
                let created = create_empty(volume, parent, staging_name, old);
                created.map_err(|error| vfs_failure(error, &entry.display_path))
            })?;
            self.report.files += 1;
            return Ok(());
        };

        let record = require_restorable(volume, &root)?;
        match volume.replicator.fetch_all(&[root]) {
            Err(error @ ReplicationError::NoGoodCopy { .. }) => {
                self.skip(&entry.display_path, &error);
                return Ok(());
            }
            fetched => {
                fetched.map_err(|error| incomplete_content(root, &entry.display_path, error))?
            }
        };

        // Prefer a copy from a restore point, which has the attributes that the trash lacks.
        let saved = self.find_saved(&names, |inode| inode.content == Some(root)).map_err(failed)?;
        self.staging.create(volume, &self.editor, &entry, |staging_name| {
            let Some(SavedNode { point_index, node }) = saved else {
                return create_file(
                    volume,
                    root,
                    &record,
                    parent,
                    staging_name,
                    Some(old),
                    &entry.display_path,
                );
            };
            let view = &self.points[point_index];
            let copied = volume.vfs.policy_in(view, node.ino).and_then(|policy| {
                let top_rule = volume.vfs.rule_to_keep(&policy, parent, &node.inode.policy)?;
                let mut restoration = Restoration { top_rule, ..Restoration::default() };
                let creator = volume.vfs.begin_making(parent, staging_name);
                creator.copy_from(
                    view,
                    node.ino,
                    parent,
                    staging_name,
                    &mut restoration,
                    &mut |_| Ok(()),
                )
            });
            copied.map(drop).map_err(|error| vfs_failure(error, &entry.display_path))
        })?;

        self.report.files += 1;
        self.report.bytes += record.size;
        Ok(())
    }

    /// Records that the file at `path` could not be restored.
    fn skip(&mut self, path: &str, error: &ReplicationError) {
        self.report.skipped_files += 1;
        self.report.first_cause.get_or_insert_with(|| error.to_string());
        if self.report.skipped.len() < MAX_LISTED_FILES {
            self.report.skipped.push(path.to_owned());
        }
    }

    /// Sets the attributes of the recreated directories, and returns the report.
    fn finish(self) -> Result<RestoredFiles> {
        for RecreatedDirectory { ino, old } in &self.directories {
            self.volume.vfs.restore_attributes(*ino, old).map_err(failed)?;
            self.volume.vfs.set_inode_flags(*ino, old.flags()).map_err(failed)?;
        }
        self.staging.close(self.volume).map(|()| self.report)
    }
}

impl Operation for RestoreTrashPath {
    fn run(
        self,
        Context { volume, mountpoint, client, progress, .. }: Context<'_>,
    ) -> Result<RestoredFiles> {
        let (top, source) = split_path(&self.path)?;
        let (destination, path) = split_path(self.to.as_ref().unwrap_or(&self.path))?;
        let _gc_pause = volume.store.hold();
        volume.vfs.finish_restore_point().map_err(failed)?;
        let mut files = files_below(volume, &top)?;

        // The trash yields only one path for each content, and nothing for directories, links and
        // empty files. Add those from the checkpoints and from the newest restore point.
        let deleted = deleted_along(volume, &top, MAX_FILES).map_err(failed)?;
        let points = PathRestore::open_points_containing(volume, &top).map_err(failed)?;
        let deleted_since_point = match points.first() {
            Some(newest) => deleted_since(volume, newest, &top, MAX_FILES).map_err(failed)?,
            None => Vec::new(),
        };
        check_file_limit(deleted.len().max(deleted_since_point.len()))?;

        let candidates =
            deleted_since_point.iter().map(|(names, old)| (names, old)).chain(&deleted);
        for (names, old) in candidates {
            let Some(relative_path) = names.strip_prefix(top.as_slice()) else { continue };
            if supersedes(volume, old, files.get(relative_path))? {
                files.insert(relative_path.to_vec(), old.clone());
            }
        }

        if files.is_empty() {
            let problem =
                format!("the trash has no file whose last known path is at or below {source}");
            return Err(not_found(problem).with_hint(
                "`cairn trash ls` lists the trash, and `cairn versions` the restore points",
            ));
        }

        let mut restore = PathRestore {
            volume,
            editor: NameEditor::new(mountpoint.map(Into::into)),
            points,
            deleted: &deleted,
            source: top,
            destination,
            staging: StagingName::new(Ino::ROOT),
            directories: Vec::new(),
            report: RestoredFiles { path, ..RestoredFiles::default() },
        };

        let interruption = Interruption::of_client(volume, client);
        let total = Some(files.len() as u64);
        for (done, (relative_path, old)) in (0..).zip(files) {
            interruption.check("the restore")?;
            progress(ProgressReport { what: "files restored".into(), done, total });
            restore.restore(&relative_path, &old)?;
        }

        let report = restore.finish()?;
        if report.files == 0 && report.directories == 0 && report.skipped_files == 0 {
            let problem =
                format!("nothing was restored, because {} exists and is not replaced", report.path);
            return Err(usage(problem).with_hint("add a new path as the destination"));
        }
        volume.namespace.engine().persist().map_err(failed)?;
        Ok(report)
    }
}
