//! `cairn conflict`: compares, opens and resolves the other side of a conflict.
//!
//! A conflict arises when two machines have changed the volume independently. This volume's tree is
//! "mine", and the diverged state is "theirs". Resolving the conflict keeps one of them.
//!
//! The other side is known by its head. A *checkout* is a scratch volume that is built from that
//! head's checkpoint, so that the other side can be mounted or copied from. A leftover is listed
//! apart from the conflicts.

use std::fs;
use std::path::{Path, PathBuf};

use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::encryption::merge::Evidence;
use cairnfs_base::types::error::{Result, busy, failed, not_found};
use cairnfs_base::types::{ByteSize, FileKind, Ino, Name, printable_path};
use cairnfs_metadata::{DentryRecord, EventKind, InodeRecord, MetadataError, Namespace};
use cairnfs_replication::{Conflict, Survey, load_head};
use cairnfs_volume::VolumeMode;
use cairnfs_volume::config::{LocalChange, LocalRole};
use cairnfs_volume::conflicts::{copy_checkpoint, find};
use cairnfs_volume::create::{prepare_folder, write_settings};
use cairnfs_volume::follow::cluster::RememberedCluster;
use cairnfs_volume::identity::Lock;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::operations::conflict::{
    AdoptConflict, Checkout, CheckoutConflict, CompareConflict, Comparison, Conflicts, Difference,
    DifferingPath, DiscardConflict, KeptSide, ListConflicts, Resolution,
};
use cairnfs_volume::rebuild::new_namespace;
use cairnfs_volume::recovery::{SURVEY_DEADLINE, complete_folder, open_readers};
use cairnfs_volume::safety::summary;
use cairnfs_volume::startup::{Intent, StartOptions};
use cairnfs_volume::{Volume, record_event};

use crate::operation::{Context, Operation, Registered, register};
use crate::restore::other_tree::adopt_state;

/// Holds the scratch volumes through which the other sides are mounted.
const CHECKOUTS_FOLDER: &str = "browse";
const CHECKOUT_CACHE_BYTES: ByteSize = ByteSize(1 << 30);
const ENTRIES_PER_PAGE: usize = 1024;

pub(crate) const OPERATIONS: &[Registered] = &[
    register::<ListConflicts>(),
    register::<CompareConflict>(),
    register::<CheckoutConflict>(),
    register::<DiscardConflict>(),
    register::<AdoptConflict>(),
];

impl Operation for ListConflicts {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Conflicts> {
        let heads = volume.checkpointer.diverged_heads();
        Ok(Conflicts {
            conflicts: heads.iter().filter(|head| !head.is_leftover).map(summary).collect(),
            leftovers: heads.iter().filter(|head| head.is_leftover).map(summary).collect(),
        })
    }
}

impl Operation for CompareConflict {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Comparison> {
        compare(volume, &self)
    }
}

impl Operation for CheckoutConflict {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Checkout> {
        let conflict = find(&volume.checkpointer.diverged_heads(), self.id.as_ref())?;
        let dir = cairnfs_base::types::named_path(&create_checkout(volume, &conflict)?);
        Ok(Checkout { volume: dir, id: conflict.id })
    }
}

impl Operation for DiscardConflict {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Resolution> {
        keep_mine(volume, self.id.as_ref())
    }
}

/// Copies the other side over this one as ordinary changes, so that a cluster's other nodes follow.
/// The conflict remains until the backends have those changes, so an interrupted run can be
/// repeated.
impl Operation for AdoptConflict {
    fn run(self, context: Context<'_>) -> Result<Resolution> {
        let volume = context.volume;
        let conflict = find_resolvable(volume, self.id.as_ref())?;
        let mode = VolumeMode { read_only: true, ..VolumeMode::default() };
        let dir = create_checkout(volume, &conflict)?;
        let theirs = Volume::start(&dir, &mode, &StartOptions::new(Intent::Inspect))?;

        let result = adopt_state(context, &theirs);
        theirs.close()?;
        let snapshots = result.map_err(|error| {
            error.after("the conflict remains, and the other side may be copied only in part")
        })?;
        Ok(Resolution { snapshots, ..finish_resolution(volume, conflict, KeptSide::Theirs)? })
    }
}

/// Finds a conflict. Fails if this session may not write, and so cannot resolve it.
fn find_resolvable(volume: &Volume, id: Option<&String>) -> Result<Conflict> {
    let conflict = find(&volume.checkpointer.diverged_heads(), id)?;
    match volume.registry.write_refusal() {
        Some(refusal) => Err(busy(format!("cannot resolve: {refusal}"))),
        None => Ok(conflict),
    }
}

/// Ends a conflict by discarding the diverged head. The tree must already have the files of
/// `kept_side`.
fn finish_resolution(
    volume: &Volume,
    conflict: Conflict,
    kept_side: KeptSide,
) -> Result<Resolution> {
    remove_checkout(&volume.dir, &conflict.id)?;
    volume.checkpointer.discard(&conflict)?;

    let side = match kept_side {
        KeptSide::Mine => "this",
        KeptSide::Theirs => "the other",
    };
    let detail = format!("conflict {} resolved; kept {side} side", conflict.id);
    record_event(volume, EventKind::Recover, "volume", &detail);
    Ok(Resolution { id: conflict.id, kept: kept_side, snapshots: Vec::new() })
}

/// Resolves a conflict by discarding the other side.
pub fn keep_mine(volume: &Volume, id: Option<&String>) -> Result<Resolution> {
    finish_resolution(volume, find_resolvable(volume, id)?, KeptSide::Mine)
}

/// Resolves a conflict by replacing the tree of an unmounted volume with the other side.
///
/// # Errors
/// `Busy` if the volume is mounted, or is owned elsewhere.
pub fn keep_theirs(dir: &Path, id: Option<&String>) -> Result<Resolution> {
    let mode = VolumeMode::default();
    let volume = Volume::start(dir, &mode, &StartOptions::new(Intent::Own))?;
    let conflict = find(&volume.checkpointer.diverged_heads(), id);
    volume.close()?;

    let id = conflict?.id;
    remove_checkout(dir, &id)?;
    let options = StartOptions { switch_to: Some(id.clone()), ..StartOptions::new(Intent::Own) };
    let volume = Volume::start(dir, &mode, &options)?;
    let as_new_base = true;
    let result = volume.checkpointer.checkpoint(as_new_base);
    volume.close()?;
    result?;
    Ok(Resolution { id, kept: KeptSide::Theirs, snapshots: Vec::new() })
}

/// Deletes the checkout of the conflict `id`, if there is one. Fails while it is mounted.
fn remove_checkout(volume: &Path, id: &str) -> Result<()> {
    let dir = volume.join(CHECKOUTS_FOLDER).join(id);
    if Lock::is_held(&dir) {
        return Err(busy(format!("the other side of conflict {id} is mounted; unmount it first")));
    }
    if dir.exists() { fs::remove_dir_all(&dir).map_err(failed) } else { Ok(()) }
}

/// Builds a scratch volume folder that holds the other side of a conflict, and returns its path.
fn create_checkout(volume: &Volume, conflict: &Conflict) -> Result<PathBuf> {
    remove_checkout(&volume.dir, &conflict.id)?;
    let dir = volume.dir.join(CHECKOUTS_FOLDER).join(&conflict.id);
    prepare_folder(&dir)?;
    let lock = Lock::take(&dir)?;

    let checkpoints = dir.join("checkpoints");
    copy_checkpoint(conflict, &checkpoints)?;
    let namespace = new_namespace(&dir)?;
    let keeps_local_replicas = false;
    let loaded = load_head(&conflict.head, &namespace, &checkpoints, keeps_local_replicas)?;

    // This side's URLs come first, because they have this machine's paths and credentials.
    let mut specs = volume.registry.specs();
    for spec in &loaded.recovered.backends {
        if specs.iter().all(|existing| existing.id != spec.id) {
            specs.push(spec.clone());
        }
    }

    let keys = KeyStore::of_volume(&dir);
    if let Some(keyring) = KeyStore::of_volume(&volume.dir).load().map_err(failed)? {
        keys.import(&keyring, Evidence::default()).map_err(failed)?;
    }

    let backends = open_readers(&specs, &dir, &keys);
    let survey = Survey::run(volume.identity.id, &backends, &volume.bridge, SURVEY_DEADLINE);
    let (recovered, _) = loaded.without_further_patches().check(&namespace, &survey)?;
    namespace.engine().persist()?;
    drop((namespace, survey, backends));

    write_settings(&dir, &specs, &recovered.policy, &recovered.definitions)?;
    let cache =
        LocalChange { role: Some(LocalRole::Cache), cache_bytes: Some(CHECKOUT_CACHE_BYTES) };
    complete_folder(&dir, lock, &recovered, &cache)?;

    // Another process mounts the checkout, and needs the cluster's settings to find the nodes'
    // stores.
    if let Some(cluster) = RememberedCluster::load(&volume.dir)? {
        cluster.save(&dir)?;
    }
    Ok(dir)
}

/// Lists the differences between this side and the other side of a conflict.
pub fn compare(volume: &Volume, request: &CompareConflict) -> Result<Comparison> {
    let conflict = find(&volume.checkpointer.diverged_heads(), request.id.as_ref())?;
    volume.vfs.commit_all()?;
    let scratch = tempfile::tempdir_in(&conflict.dir)?;
    copy_checkpoint(&conflict, scratch.path())?;

    let theirs = new_namespace(scratch.path())?;
    let keeps_local_replicas = true;
    load_head(&conflict.head, &theirs, scratch.path(), keeps_local_replicas)?;
    let (names, display_path) = split_path(&request.path)?;
    let mut walk = DiffWalk {
        mine: &volume.namespace,
        theirs: &theirs,
        limit: request.limit,
        comparison: Comparison::default(),
    };

    let mine = resolve(walk.mine, &names)?;
    let theirs = resolve(walk.theirs, &names)?;
    if mine.is_none() && theirs.is_none() {
        return Err(not_found(format!("neither side has {display_path}")));
    }

    let path: Vec<u8> = names.iter().flat_map(|name| [b"/", name.as_bytes()].concat()).collect();
    walk.run(path, mine, theirs)?;
    walk.comparison.differences.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(Comparison { id: conflict.id, ..walk.comparison })
}

/// Returns `None` if `name` does not exist, or `directory` is not a directory.
fn lookup_child(
    tree: &Namespace,
    directory: Ino,
    name: &Name,
) -> Result<Option<Ino>, MetadataError> {
    match tree.lookup(directory, name) {
        Err(MetadataError::NotFound | MetadataError::NotADirectory(_)) => Ok(None),
        entry => entry.map(|entry| Some(entry.ino)),
    }
}

fn resolve(tree: &Namespace, names: &[Name]) -> Result<Option<Ino>, MetadataError> {
    let mut ino = Ino::ROOT;
    for name in names {
        let Some(next) = lookup_child(tree, ino, name)? else { return Ok(None) };
        ino = next;
    }
    Ok(Some(ino))
}

/// A path that is a directory on both sides.
struct DirectoryPair {
    path: Vec<u8>,
    mine: Ino,
    theirs: Ino,
}

fn has_same_content(mine: &InodeRecord, theirs: &InodeRecord) -> bool {
    mine.kind == theirs.kind
        && mine.content == theirs.content
        && mine.target == theirs.target
        && mine.rdev == theirs.rdev
}

fn has_same_attributes(mine: &InodeRecord, theirs: &InodeRecord) -> bool {
    mine.mode == theirs.mode
        && mine.uid == theirs.uid
        && mine.gid == theirs.gid
        && mine.policy == theirs.policy
}

/// Walks two trees side by side.
struct DiffWalk<'w> {
    mine: &'w Namespace,
    theirs: &'w Namespace,
    /// Maximum number of differences listed. Further ones are only counted.
    limit: usize,
    comparison: Comparison,
}

impl DiffWalk<'_> {
    /// Compares `path` and everything below it. A directory that only one side has counts as one
    /// difference, and is not entered.
    fn run(
        &mut self,
        path: Vec<u8>,
        mine: Option<Ino>,
        theirs: Option<Ino>,
    ) -> Result<(), MetadataError> {
        let mut directories = Vec::from_iter(self.visit(path, mine, theirs)?);
        while let Some(DirectoryPair { path, mine, theirs }) = directories.pop() {
            let child_path = |name: &Name| [&path[..], b"/", name.as_bytes()].concat();

            // First visit all of their entries, and then those that only this side has.
            each_entry(self.theirs, theirs, &mut |name, entry| {
                let my_child = lookup_child(self.mine, mine, name)?;
                directories.extend(self.visit(child_path(name), my_child, Some(entry.ino))?);
                Ok(())
            })?;
            each_entry(self.mine, mine, &mut |name, entry| {
                if lookup_child(self.theirs, theirs, name)?.is_none() {
                    self.visit(child_path(name), Some(entry.ino), None)?;
                }
                Ok(())
            })?;
        }

        Ok(())
    }

    /// Compares one path. Returns it if it is a directory on both sides.
    fn visit(
        &mut self,
        path: Vec<u8>,
        mine: Option<Ino>,
        theirs: Option<Ino>,
    ) -> Result<Option<DirectoryPair>, MetadataError> {
        let my_inode = mine.map(|ino| self.mine.inode(ino)).transpose()?;
        let their_inode = theirs.map(|ino| self.theirs.inode(ino)).transpose()?;

        // A file of theirs may have a *chain* of writes that are only in the journal. Its content
        // then has no CID yet, so it is compared by the size and mtime at the end of that chain.
        let chain = theirs.and_then(|ino| self.theirs.chains.get(ino));
        let content_differs = |mine: &InodeRecord, theirs: &InodeRecord| match &chain {
            Some(chain) if !chain.is_sealed(theirs) => !chain.ends_at(mine.size, mine.mtime),
            _ => !has_same_content(mine, theirs),
        };
        let difference = match (&my_inode, &their_inode) {
            (Some(_), None) => Some(Difference::OnlyMine),
            (None, Some(_)) => Some(Difference::OnlyTheirs),
            (Some(mine), Some(theirs)) if content_differs(mine, theirs) => {
                Some(Difference::Content)
            }
            (Some(mine), Some(theirs)) if !has_same_attributes(mine, theirs) => {
                Some(Difference::Attributes)
            }
            _ => None,
        };

        let only_directories =
            my_inode.iter().chain(&their_inode).all(|inode| inode.kind == FileKind::Directory);
        let directory_pair = match (mine, theirs) {
            (Some(mine), Some(theirs)) if only_directories => {
                Some(DirectoryPair { path: path.clone(), mine, theirs })
            }
            _ => None,
        };

        if let Some(difference) = difference {
            self.record_difference(difference, path, only_directories);
        }
        Ok(directory_pair)
    }

    /// Counts a difference, and lists it unless the limit is reached.
    fn record_difference(&mut self, difference: Difference, mut path: Vec<u8>, is_directory: bool) {
        self.comparison.total += 1;
        if self.comparison.differences.len() >= self.limit {
            return;
        }

        if is_directory {
            path.push(b'/');
        }
        self.comparison.differences.push(DifferingPath { difference, path: printable_path(&path) });
    }
}

fn each_entry(
    tree: &Namespace,
    directory: Ino,
    visit: &mut dyn FnMut(&Name, &DentryRecord) -> Result<(), MetadataError>,
) -> Result<(), MetadataError> {
    let mut after = 0;
    loop {
        let page = tree.read_directory(directory, after, ENTRIES_PER_PAGE)?;
        for (name, entry) in &page.entries {
            after = entry.cookie;
            visit(name, entry)?;
        }
        if page.last {
            return Ok(());
        }
    }
}
