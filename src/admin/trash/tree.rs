//! The trash as a tree that can be read like any saved state.
//!
//! The *trash* consists of the contents that no file refers to any more, and that garbage
//! collection has not deleted yet. It has no names. They are reconstructed, with the attributes,
//! from the restore points and the local checkpoints, as far as those still have them.

use std::collections::{BTreeMap, HashSet};

use cairnfs_archive::ImportContent;
use cairnfs_archive::backup::error::BackupError;
use cairnfs_archive::copy::node::{Content, Node};
use cairnfs_archive::copy::rules::{database_of, is_database};
use cairnfs_archive::copy::saved::{Entries, Filter, SavedTree};
use cairnfs_base::content::Link;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{Cid, FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::{ContentRecord, InodeRecord, MetadataError, TreeView};
use cairnfs_replication::Policy;
use cairnfs_volume::Volume;

use super::by_name::{FormerVersion, versions_at, versions_named};
use super::deleted::{deleted_along, deleted_since};
use super::list::Batch;
use crate::timeline::sources::VolumeData;

/// The name that selects the trash as a state.
pub(crate) const TRASH: &str = "trash";

/// Number of contents for which one search finds the paths.
const SEARCH_BATCH: usize = 20_000;
/// Maximum number of files of one tree, all of which are held in memory.
const MAX_FILES: usize = 100_000;
/// Number of restore points in which the attributes of a file are searched.
const MAX_POINTS: usize = 8;

/// The permission bits of the owner.
const OWNER_BITS: u32 = 0o700;
/// The permission bits and the sticky bit, without setuid and setgid.
const UNPRIVILEGED_BITS: u32 = 0o1777;

/// Some deleted files under their last known paths. A directory's `inode` is its position.
pub(crate) struct TrashTree {
    directories: Vec<BTreeMap<Name, Node>>,
    newest_change: Timestamp,
}

/// One content that a file has had.
pub(crate) struct TrashVersion {
    pub names: Vec<Name>,
    pub node: Node,
    /// Has only this file.
    pub tree: TrashTree,
    pub ino: Ino,
    /// The number of times that the inode had been committed.
    pub commits: u64,
}

fn check_file_limit(files: usize) -> Result<()> {
    if files <= MAX_FILES {
        return Ok(());
    }
    Err(usage(format!("the trash has more than {MAX_FILES} files there"))
        .with_hint("restore one subdirectory at a time"))
}

/// Returns the record of the content `root`, or `None` if it is unknown or has no good copy.
pub(super) fn find_restorable(volume: &Volume, root: &Cid) -> Result<Option<ContentRecord>> {
    let record = volume.namespace.content(root)?;
    Ok(record.filter(|record| record.good_copies().next().is_some()))
}

/// Returns a content whose blocks the volume has.
pub(super) fn stored_content(volume: &Volume, root: Cid, record: &ContentRecord) -> Content {
    let is_own_profile = record.profile == volume.identity.profile;
    Content::stored(ImportContent {
        link: Link { cid: root, size: record.size, tsize: record.tsize },
        blocks: record.blocks,
        profile: if is_own_profile { String::new() } else { record.profile.clone() },
    })
}

/// Returns the policy that the content of a file from the trash has last had.
pub(crate) fn last_policy(volume: &Volume, node: &Node) -> Result<Option<Policy>> {
    let Some(content) = node.data().filter(|content| content.stored.is_some()) else {
        return Ok(None);
    };
    let record = volume.namespace.content(&content.root)?;
    Ok(record.map(|record| Policy::clone(&volume.replicator.policies().of(&record.policies))))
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
        let batch = Batch::read(volume, after, SEARCH_BATCH)?;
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

/// Opens the newest restore points that have `path`, at most [`MAX_POINTS`].
fn points_containing<'v>(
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

/// Returns the node of an inode of which only the record is known.
fn node_of_record(record: &InodeRecord) -> Node {
    // An ACL is not known, and without it the mode could grant more than it did.
    let mode_mask = if record.has_xattrs { OWNER_BITS } else { UNPRIVILEGED_BITS };
    Node { mode: Some(record.mode & mode_mask), ..Node::of_record(record.clone()) }
}

/// Builds a [`TrashTree`].
struct Builder<'b> {
    volume: &'b Volume,
    /// The restore points that know the attributes that the trash lacks, newest first.
    points: &'b [TreeView<'b>],
    /// The deleted inodes that the checkpoints know, by their paths.
    deleted: &'b BTreeMap<Vec<Name>, InodeRecord>,
    tree: TrashTree,
}

impl<'b> Builder<'b> {
    fn new(
        volume: &'b Volume,
        points: &'b [TreeView<'b>],
        deleted: &'b BTreeMap<Vec<Name>, InodeRecord>,
    ) -> Self {
        Self { volume, points, deleted, tree: TrashTree::empty() }
    }

    /// Finds the node at `names` in the newest point where `is_match` accepts it.
    fn find_saved(&self, names: &[Name], is_match: impl Fn(&Node) -> bool) -> Result<Option<Node>> {
        for view in self.points {
            let Some(ino) = view.resolve(Ino::ROOT, names)? else { continue };
            let node = Node::load(view, ino)?;
            if is_match(&node) {
                return Ok(Some(Node { link: None, inode: None, ..node }));
            }
        }
        Ok(None)
    }

    /// Returns the attributes of the directory `names`. If none are known, it is private to the
    /// owner of `owner`.
    fn directory_node(&self, names: &[Name], owner: &InodeRecord) -> Result<Node> {
        if let Some(saved) = self.find_saved(names, Node::is_directory)? {
            return Ok(Node { origin: None, content: None, ..saved });
        }
        Ok(match self.deleted.get(names).filter(|old| old.kind == FileKind::Directory) {
            Some(old) => Node { content: None, ..node_of_record(old) },
            None => Node {
                mode: Some(OWNER_BITS),
                uid: Some(owner.uid),
                gid: Some(owner.gid),
                ..Node::of_kind(FileKind::Directory)
            },
        })
    }

    /// Returns the position of the directory `names`, which is added if need be. Returns `None` if a
    /// file has a part of that path.
    fn ensure_directory(&mut self, names: &[Name], owner: &InodeRecord) -> Result<Option<usize>> {
        let mut position = 0;
        for (depth, name) in names.iter().enumerate() {
            if !self.tree.directories[position].contains_key(name) {
                let inode = Some(Ino(self.tree.directories.len() as u64));
                let node = Node { inode, ..self.directory_node(&names[..=depth], owner)? };
                self.tree.directories[position].insert(name.clone(), node);
                self.tree.directories.push(BTreeMap::new());
            }

            let Some(next) = position_of(&self.tree.directories[position][name]) else {
                return Ok(None);
            };
            position = next;
        }
        Ok(Some(position))
    }

    /// Adds the inode `old` at `names`. Returns its node, if it is a file that can be restored.
    fn add(&mut self, names: &[Name], old: &InodeRecord) -> Result<Option<Node>> {
        let Some((name, parents)) = names.split_last() else { return Ok(None) };
        if old.kind == FileKind::Directory {
            return self.ensure_directory(names, old).map(|_| None);
        }

        let mut node = node_of_record(old);
        if let Some(root) = content_root(old) {
            let Some(record) = find_restorable(self.volume, &root)? else { return Ok(None) };
            let saved = self.find_saved(names, |saved| saved.has_content_of(&node))?;
            let content = Some(stored_content(self.volume, root, &record));
            node = Node { content, ..saved.unwrap_or(node) };
        }

        let Some(position) = self.ensure_directory(parents, old)? else { return Ok(None) };
        self.tree.directories[position].insert(name.clone(), node.clone());
        if old.ctime.as_nanos() > self.tree.newest_change.as_nanos() {
            self.tree.newest_change = old.ctime;
        }
        Ok(Some(node))
    }

    /// Returns whether `old` is a log or journal that does not belong to the database beside it.
    /// `SQLite` deletes these files all the time, and would apply one that came back.
    fn is_outdated_sidecar(&mut self, names: &[Name], old: &InodeRecord) -> Result<bool> {
        let Some((name, parents)) = names.split_last() else { return Ok(false) };
        let Some(name) = database_of(name.as_bytes()) else { return Ok(false) };
        let data = VolumeData::of(self.volume);

        let position = self.ensure_directory(parents, old)?;
        if let Some(database) =
            position.and_then(|position| self.tree.directories[position].get(&name))
        {
            let is_older =
                database.mtime.is_some_and(|mtime| old.mtime.as_nanos() < mtime.as_nanos());
            return Ok(is_older && is_database(&data, database)?);
        }

        let view = self.volume.namespace.views.now()?;
        match view.resolve(Ino::ROOT, &[parents, &[name]].concat())? {
            Some(ino) => Ok(is_database(&data, &Node::load(&view, ino)?)?),
            None => Ok(false),
        }
    }
}

/// Returns the position of a directory's entries.
fn position_of(node: &Node) -> Option<usize> {
    usize::try_from(node.inode.filter(|_| node.is_directory())?.0).ok()
}

impl TrashTree {
    pub(super) fn empty() -> Self {
        Self { directories: vec![BTreeMap::new()], newest_change: Timestamp::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.directories.iter().all(BTreeMap::is_empty)
    }

    /// Returns the last known version of everything that was deleted at or below `top`.
    pub fn below(volume: &Volume, top: &[Name]) -> Result<Self> {
        volume.vfs.finish_restore_point()?;
        let mut files = files_below(volume, top)?;

        // The trash yields only one path for each content, and nothing for directories, links and
        // empty files. Add those from the checkpoints and from the newest restore point.
        let deleted = deleted_along(volume, top, MAX_FILES)?;
        let points = points_containing(volume, top)?;
        let deleted_since_point = match points.first() {
            Some(newest) => deleted_since(volume, newest, top, MAX_FILES)?,
            None => Vec::new(),
        };
        check_file_limit(deleted.len().max(deleted_since_point.len()))?;

        let candidates =
            deleted_since_point.iter().map(|(names, old)| (names, old)).chain(&deleted);
        for (names, old) in candidates {
            let Some(relative_path) = names.strip_prefix(top) else { continue };
            if supersedes(volume, old, files.get(relative_path))? {
                files.insert(relative_path.to_vec(), old.clone());
            }
        }

        let mut builder = Builder::new(volume, &points, &deleted);
        for (relative_path, old) in files {
            let names = [top, &relative_path].concat();
            if relative_path.is_empty() || !builder.is_outdated_sidecar(&names, &old)? {
                builder.add(&names, &old)?;
            }
        }
        Ok(builder.tree)
    }

    /// Returns those of `found` whose content is still stored and not `known`, oldest first.
    fn restorable(
        volume: &Volume,
        found: Vec<FormerVersion>,
        known: &HashSet<Cid>,
    ) -> Result<Vec<TrashVersion>> {
        let no_directories = BTreeMap::new();
        let mut versions = Vec::new();
        for FormerVersion { ino, names, inode } in found {
            if content_root(&inode).is_none_or(|root| known.contains(&root)) {
                continue;
            }

            let mut builder = Builder::new(volume, &[], &no_directories);
            let Some(node) = builder.add(&names, &inode)? else { continue };
            versions.push(TrashVersion {
                names,
                node,
                tree: builder.tree,
                ino,
                commits: inode.version,
            });
        }

        versions.sort_by_key(|version| (version.ino, version.commits));
        Ok(versions)
    }

    /// Returns the versions of the file `names` other than the contents `known`, oldest first.
    pub fn versions_of(
        volume: &Volume,
        names: &[Name],
        known: &HashSet<Cid>,
    ) -> Result<Vec<TrashVersion>> {
        Self::restorable(volume, versions_at(volume, names), known)
    }

    /// Returns the versions of the files whose name `is_wanted`, newest first.
    pub fn deleted_files(
        volume: &Volume,
        is_wanted: &dyn Fn(&Name) -> bool,
    ) -> Result<Vec<TrashVersion>> {
        let mut versions =
            Self::restorable(volume, versions_named(volume, is_wanted), &HashSet::new())?;
        versions.reverse();
        Ok(versions)
    }

    pub fn root() -> Node {
        Node { inode: Some(Ino(0)), ..Node::of_kind(FileKind::Directory) }
    }

    /// Returns the time of the last change to any of the files.
    pub fn newest_change(&self) -> Timestamp {
        self.newest_change
    }
}

impl SavedTree for TrashTree {
    fn entries_where<'t>(
        &'t self,
        directory: &Node,
        filter: Filter<'t>,
    ) -> Result<Entries<'t>, BackupError> {
        let entries = position_of(directory).and_then(|position| self.directories.get(position));
        let wanted = entries
            .into_iter()
            .flatten()
            .filter(move |(name, node)| filter(name.as_bytes(), node.is_directory()));
        Ok(Box::new(wanted.map(|(name, node)| Ok((name.clone(), node.clone())))))
    }

    /// The trash says nothing about the names that were never deleted.
    fn omits(&self, _: Option<&Node>, _: &[u8], _: bool) -> Result<bool, BackupError> {
        Ok(true)
    }
}
