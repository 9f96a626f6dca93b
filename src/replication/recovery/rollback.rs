//! Rolls back files whose latest content was never uploaded from the lost disk.
//!
//! When writes do not wait for replicas, a checkpoint of the metadata can reach a backend before
//! the contents that it references. If the local disk is then lost, recovery repairs such a file in
//! up to two steps:
//!
//! 1. [`rewind_to_chains`] prepares to rebuild it from the journal. The journal stores a file's
//!    edits as a chain of patches on top of a base content.
//! 2. [`roll_back`] gives a file that is still lost a fallback: the newest of its earlier contents
//!    that a backend has.

use std::collections::HashSet;
use std::ops::ControlFlow;

use cairnfs_base::content::is_self_contained;
use cairnfs_base::types::{BackendId, Cid, FileKind, Ino, Name, Timestamp, cid};
use cairnfs_metadata::{
    Catalog, Chain, Chains, ContentCommit, ContentRecord, CopyState, Fallbacks, FileTally,
    InodeRecord, MetadataError, Namespace, PinState,
};
use cairnfs_store::StoreError;

use super::loss_list::{Loss, LossList, path_of_entry};
use super::pending::contents_without_replica;
use super::survey::Survey;
use crate::error::Result;
use crate::journal::patches::SavedPatches;

/// Maximum number of files listed by path.
const MAX_LISTED_PATHS: usize = 100;

/// A count of files with a sample of their paths, for reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NamedFiles {
    /// Total number of files.
    pub count: u64,
    /// Paths of the first 100 files, from the root of the volume.
    pub paths: Vec<String>,
}

impl NamedFiles {
    /// Returns the subject and the detail of an event for each path, and of one for the other
    /// files.
    pub fn events(&self, detail: &'static str) -> impl Iterator<Item = (&str, String)> {
        let unlisted = self.count - self.paths.len() as u64;
        let others = (unlisted > 0).then(|| ("volume", format!("{unlisted} more: {detail}")));
        self.paths.iter().map(|path| (path.as_str(), detail.to_owned())).chain(others)
    }

    /// Counts a file, and lists its path if the list is not full.
    pub fn add_path(&mut self, path: &[u8]) {
        self.count += 1;
        if self.paths.len() < MAX_LISTED_PATHS {
            self.paths.push(String::from_utf8_lossy(path).into_owned());
        }
    }

    /// Like [`Self::add_path`], for a directory entry. The path is resolved only if it is listed.
    pub fn add(
        &mut self,
        namespace: &Namespace,
        parent: Ino,
        name: &Name,
    ) -> Result<(), MetadataError> {
        self.count += 1;
        if self.paths.len() < MAX_LISTED_PATHS {
            let path = path_of_entry(namespace, parent, name)?;
            self.paths.push(String::from_utf8_lossy(&path).into_owned());
        }
        Ok(())
    }
}

/// The files whose latest content is on no known backend.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unsent {
    /// Files that were rolled back to a fallback, or restored only in part from the journal.
    pub earlier: NamedFiles,
    /// Files with no fallback. They are removed by [`cairnfs_volume::Volume::recover`], or when the
    /// volume adopts a newer checkpoint from a backend.
    pub missing: NamedFiles,
}

impl Unsent {
    /// Returns the subject and the detail of the events that report these files.
    pub fn events(&self) -> impl Iterator<Item = (&str, String)> {
        let rolled_back =
            self.earlier.events("rolled back, because no backend has its latest version");
        let removed = self.missing.events("removed, because its data is on no backend");
        rolled_back.chain(removed)
    }
}

/// Restores files from the journal if their last committed content is on no reachable backend. Each
/// such file gets the base content of its chain, so that the chain's patches are replayed. Returns
/// the files that will still lack their latest changes.
///
/// `has_whole_journal` says that the journal of every backend was read. Otherwise a chain that
/// lacks patches is left as it is, because they may still be found. `is_rollback_deferred` says
/// that a backend has not answered, and that the mount repeats this step once it has.
pub(crate) fn rewind_to_chains(
    namespace: &Namespace,
    patches: &SavedPatches,
    survey: &Survey,
    has_whole_journal: bool,
    is_rollback_deferred: bool,
) -> Result<HashSet<Ino>> {
    let mut incomplete = HashSet::new();
    for (ino, mut chain) in namespace.chains.all() {
        let Some(inode) = namespace.tree.linked_inode(ino)? else { continue };
        let has_all_patches = patches.has_all_of(&chain);
        let is_sealed = chain.is_sealed(&inode);
        // The commit that sealed the chain may include changes made after the last patch.
        let has_later_changes = is_sealed && !chain.ends_at(inode.size, inode.mtime);
        let is_replay_complete = has_all_patches && !has_later_changes;

        if is_sealed {
            let Some(root) = inode.content else { continue };
            let Some(committed) = namespace.content(&root)? else { continue };
            // The silent backend may have the content although no upload is recorded, and a replay
            // would give only its beginning.
            let may_turn_up =
                is_rollback_deferred && has_later_changes && committed.copies.is_empty();
            if may_turn_up
                || is_better_than_replay(&committed, survey, is_replay_complete)
                || patches.of(chain.id).is_empty()
            {
                continue;
            }

            let rewound = unseal(&namespace.catalog, &namespace.chains, ino, &inode, &chain)?;
            let Some(rewound) = rewound else { continue };
            chain = rewound;
        }

        if has_all_patches || has_whole_journal {
            // Shorten the chain to the patches that were found.
            patches.settle(&namespace.chains, ino, &chain)?;
            if !is_replay_complete {
                incomplete.insert(ino);
            }
        }
    }

    Ok(incomplete)
}

/// Returns whether a file should keep its `committed` content rather than be rebuilt from the
/// journal. `survey` lists the backends that responded when the recovery began.
fn is_better_than_replay(
    committed: &ContentRecord,
    survey: &Survey,
    is_replay_complete: bool,
) -> bool {
    let is_reachable = |id: &BackendId| survey.backends.iter().any(|backend| backend.id == *id);
    let is_in_local_store = committed.is_here();
    if is_in_local_store || committed.good_copies().any(|copy| is_reachable(&copy.backend)) {
        return true;
    }

    // An unreachable backend may come back with all the changes, which a partial replay would lose.
    let is_on_unreachable_backend = committed.is_elsewhere();
    is_on_unreachable_backend && !is_replay_complete
}

/// Undoes the commit that ended the chain `sealed`, by giving the file the chain's base content.
/// Returns the chain that is then to be replayed. Changes nothing if no backend has the base.
pub fn unseal(
    catalog: &Catalog,
    chains: &Chains,
    ino: Ino,
    inode: &InodeRecord,
    sealed: &Chain,
) -> Result<Option<Chain>, MetadataError> {
    // Update the chain before the file. Otherwise it would look sealed over a content that is
    // already replicated, and would be dropped.
    let chain = Chain { version: Some(inode.version + 1), mtime: inode.mtime, ..sealed.clone() };
    chains.put(ino, &chain)?;

    let restored = restore_content(catalog, ino, inode, chain.base.unwrap_or_else(cid::of_nothing));
    if !matches!(restored, Ok(true)) {
        chains.put(ino, sealed)?;
    }
    Ok(restored?.then_some(chain))
}

/// The result of [`roll_back`].
#[derive(Debug, Default)]
pub struct RolledBack {
    pub unsent: Unsent,
    /// Whether an undone change may have been acknowledged, that is, reported to a program as safe.
    /// The tree may then combine files from different points in time.
    pub has_undone_acknowledged: bool,
    /// The number of the `unsent` files that were unpinned. Their owner has given up their
    /// protection, so the other files are no less whole without them.
    pub unpinned_files: u64,
    /// The ignored files, which were left out.
    pub ignored: FileTally,
}

/// Returns whether a program may have been told that the present content of a file is safe.
pub fn may_be_acknowledged(
    namespace: &Namespace,
    inode: &InodeRecord,
) -> Result<bool, MetadataError> {
    let record = match &inode.content {
        Some(root) => namespace.content(root)?,
        None => None,
    };
    // A replica was recorded on a backend, so the content may have been acknowledged normally.
    if record.iter().flat_map(|record| &record.copies).any(|copy| !copy.backend.is_local()) {
        return Ok(true);
    }

    // Estimate when the content was written. The change time alone may be too late, because a
    // rename or a new link advances it.
    let created_s = record.map(|record| record.created_s).filter(|created_s| *created_s > 0);
    let written_s = created_s.unwrap_or(i64::MAX).min(inode.ctime.seconds);
    namespace.facts.has_unreplicated_acknowledgement(written_s)
}

/// Returns whether the policy of a file's content was met by the copy on the lost disk alone,
/// because the file was unpinned or had a rule to that effect.
pub fn is_unpinned(namespace: &Namespace, inode: &InodeRecord) -> Result<bool, MetadataError> {
    let Some(root) = &inode.content else { return Ok(false) };
    let Some(record) = namespace.content(root)? else { return Ok(false) };

    let was_on_backend = record
        .copies
        .iter()
        .any(|copy| !copy.backend.is_local() && copy.state != CopyState::Released);
    let has_rule = record.max == 1 || !record.policies.is_empty();
    Ok(has_rule && record.pin >= PinState::AtTarget && !was_on_backend)
}

/// Rolls back every file whose content is in `lost`. Reports those files, and also the `incomplete`
/// ones, which [`rewind_to_chains`] could restore only in part.
pub(crate) fn roll_back(
    namespace: &Namespace,
    lost: &HashSet<Cid>,
    incomplete: &HashSet<Ino>,
    losses: &mut LossList,
) -> Result<RolledBack> {
    let mut report = RolledBack::default();
    if lost.is_empty() && incomplete.is_empty() {
        return Ok(report);
    }

    let RolledBack { unsent, has_undone_acknowledged, unpinned_files, .. } = &mut report;
    // A file with several names is handled once.
    let mut visited = HashSet::new();
    namespace.each_name(Ino::ROOT, &mut |parent, name, dentry| {
        let inode = match namespace.inode(dentry.ino) {
            Err(MetadataError::NotFound) => return Ok(ControlFlow::Continue(())),
            other => other?,
        };
        let is_lost = inode.protected_content().is_some_and(|root| lost.contains(&root));
        if is_lost && inode.kind == FileKind::Directory {
            // A directory has a content only if it was imported. Its entries are not affected.
            namespace.catalog.set_directory_blocks(dentry.ino, None)?;
        } else if is_lost && visited.insert(dentry.ino) {
            if is_unpinned(namespace, &inode)? {
                *unpinned_files += 1;
            } else {
                *has_undone_acknowledged |= may_be_acknowledged(namespace, &inode)?;
            }

            let is_restored =
                restore_fallback(&namespace.catalog, &namespace.fallbacks, dentry.ino, &inode)?;
            if is_restored {
                unsent.earlier.add(namespace, parent, name)?;
                losses.add(Loss::RolledBack, namespace, parent, name)?;
            } else {
                unsent.missing.add(namespace, parent, name)?;
                losses.add(Loss::Removed, namespace, parent, name)?;
            }
        } else if incomplete.contains(&dentry.ino) && visited.insert(dentry.ino) {
            *has_undone_acknowledged |=
                namespace.facts.has_unreplicated_acknowledgement(inode.ctime.seconds)?;
            unsent.earlier.add(namespace, parent, name)?;
            losses.add(Loss::RolledBack, namespace, parent, name)?;
        }

        Ok(ControlFlow::Continue(()))
    })?;
    Ok(report)
}

/// Rolls back the files that a cluster's nodes still have open, if their content is in `lost` and
/// cannot have been acknowledged. A node is about to replay its writes to them, so no file is
/// removed, and files that were unlinked while open are included.
pub(crate) fn roll_back_open_files(namespace: &Namespace, lost: &HashSet<Cid>) -> Result<()> {
    for ino in namespace.clients.kept_files()? {
        let inode = match namespace.inode(ino) {
            Err(MetadataError::NotFound) => continue,
            inode => inode?,
        };
        let is_lost = inode.content.is_some_and(|root| lost.contains(&root));
        if !is_lost || may_be_acknowledged(namespace, &inode)? {
            continue;
        }

        let is_restored = restore_fallback(&namespace.catalog, &namespace.fallbacks, ino, &inode)?;
        if !is_restored {
            // No fallback can be restored, so the file becomes empty.
            restore_content(&namespace.catalog, ino, &inode, cid::of_nothing())?;
        }
    }

    Ok(())
}

/// A name of an inode whose content is `root`.
pub struct ContentName {
    pub parent: Ino,
    pub name: Name,
    pub ino: Ino,
    pub kind: FileKind,
    pub root: Cid,
}

/// Returns every name, outside snapshots, whose content is one of `roots`.
pub fn names_of_contents(
    namespace: &Namespace,
    roots: &HashSet<Cid>,
) -> Result<Vec<ContentName>, MetadataError> {
    let mut names = Vec::new();
    if roots.is_empty() {
        return Ok(names);
    }

    namespace.each_name(Ino::ROOT, &mut |parent, name, entry| {
        let content =
            namespace.tree.linked_inode(entry.ino)?.and_then(|inode| inode.protected_content());
        if let Some(root) = content.filter(|root| roots.contains(root)) {
            names.push(ContentName {
                parent,
                name: name.clone(),
                ino: entry.ino,
                kind: entry.kind,
                root,
            });
        }

        Ok(ControlFlow::Continue(()))
    })?;
    Ok(names)
}

/// Removes the files of a loaded tree that never reached a backend, as a power cut before their
/// creation would have, and returns them. Every backend must have been queried. `is_cached` returns
/// whether the local store has a content, for which a cache keeps no replica record.
pub fn remove_unsent(
    namespace: &Namespace,
    is_cached: impl Fn(&Cid) -> Result<bool, StoreError>,
    now: Timestamp,
) -> Result<NamedFiles> {
    let mut removed = NamedFiles::default();
    for file in names_of_contents(namespace, &contents_without_replica(namespace)?)? {
        if file.kind != FileKind::File || is_cached(&file.root)? {
            continue;
        }

        let unlinked = namespace.unlink(file.parent, &file.name, now)?;
        if unlinked.inode.nlink == 0 {
            namespace.reap(file.ino)?;
            removed.add(namespace, file.parent, &file.name)?;
        }
    }

    Ok(removed)
}

/// Gives a file the newest of its earlier contents that a backend has. Returns whether that
/// succeeded.
pub fn restore_fallback(
    catalog: &Catalog,
    fallbacks: &Fallbacks,
    ino: Ino,
    inode: &InodeRecord,
) -> Result<bool, MetadataError> {
    // The inode itself records the newest fallback.
    if let Some(former) = inode.former
        && restore_content(catalog, ino, inode, former)?
    {
        return Ok(true);
    }

    let mut newest = None;
    let mut newest_created_s = i64::MIN;
    for root in fallbacks.earlier_contents(ino)? {
        // Creation times are in whole seconds. On a tie, keep the candidate that is listed first,
        // because each source of fallbacks lists its newest first.
        if let Some(record) = catalog.content(&root)?.filter(ContentRecord::is_elsewhere)
            && (newest.is_none() || record.created_s > newest_created_s)
        {
            newest = Some(root);
            newest_created_s = record.created_s;
        }
    }

    match newest {
        Some(root) => restore_content(catalog, ino, inode, root),
        None => Ok(false),
    }
}

/// Gives a file the content `target`, if a backend has it. `cid::of_nothing()` stands for the
/// empty content, which needs no backend. Returns whether that succeeded.
fn restore_content(
    catalog: &Catalog,
    ino: Ino,
    inode: &InodeRecord,
    target: Cid,
) -> Result<bool, MetadataError> {
    let new_root = (target != cid::of_nothing()).then_some(target);
    let stored = match (new_root, inode.content) {
        (Some(root), _) => catalog
            .content(&root)?
            .filter(|stored| stored.is_elsewhere() || is_self_contained(&root)),
        // The empty content has no record, so derive one from that of the lost content.
        (None, Some(lost)) => {
            catalog.content(&lost)?.map(|record| ContentRecord { size: 0, holes: 0, ..record })
        }
        (None, None) => None,
    };

    let Some(record) = stored else { return Ok(false) };
    let commit = ContentCommit {
        ino,
        version: inode.version,
        root: new_root,
        size: record.size,
        record,
        // Do not require that another file still references the content.
        shared: false,
        // Queue the content for replication if it lacks replicas.
        enqueue: true,
        mtime: inode.mtime,
    };

    match catalog.commit_contents(&[commit]) {
        // There is one flag per commit. It is false if the file has since changed or been deleted.
        Ok(applied) => Ok(applied == [true]),
        // The restored content is larger and exceeds the quota.
        Err(MetadataError::QuotaExceeded(_)) => Ok(false),
        Err(error) => Err(error),
    }
}
