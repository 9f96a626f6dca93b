//! `cairn conflict`: compares, opens and resolves the other side of a conflict.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::config::{LocalChange, LocalRole};
use crate::metadata::{DentryRecord, EventKind, InodeRecord, MetadataError, Namespace};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::operations::conflict::{
    Comparison, ConflictRequest, Difference, DifferingPath,
};
use crate::replication::{Conflict, Survey, load_head};
use crate::types::{ByteSize, FileKind, Ino, Name, printable_path};
use crate::volume::VolumeMode;
use crate::volume::conflicts::{copy_checkpoint, find};
use crate::volume::create::{prepare_folder, write_settings};
use crate::volume::identity::Lock;
use crate::volume::lookup::split_path;
use crate::volume::rebuild::new_namespace;
use crate::volume::recovery::{SURVEY_DEADLINE, complete_folder, open_readers};
use crate::volume::startup::{Intent, StartOptions};
use crate::volume::{Volume, record_event};

/// Holds the scratch volumes through which the other sides are mounted.
const BROWSE: &str = "browse";
const BROWSE_CACHE: ByteSize = ByteSize(1 << 30);
const PAGE: usize = 1024;

pub(crate) fn handle(volume: &Volume, request: ConflictRequest) -> Result<Value, Failure> {
    let conflict = |id: Option<String>| find(&volume.checkpointer.conflicts(), id.as_ref());
    match request {
        ConflictRequest::Compare { id, path, limit } => {
            serde_json::to_value(compare(volume, &conflict(id)?, &path, limit)?).map_err(failed)
        }
        ConflictRequest::Checkout { id } => {
            let conflict = conflict(id)?;
            Ok(json!({ "id": conflict.id, "volume": checkout(volume, &conflict)? }))
        }
        ConflictRequest::Discard { id } => {
            let conflict = conflict(id)?;
            if let Some(refusal) = volume.registry.write_refusal() {
                return Err(Failure::new(ErrorCode::Busy, format!("cannot resolve: {refusal}")));
            }
            remove_checkout(&volume.dir, &conflict.id)?;
            volume.checkpointer.discard(&conflict).map_err(failed)?;
            let detail = format!("conflict {} resolved; kept this side", conflict.id);
            record_event(volume, EventKind::Recover, "volume", &detail);
            Ok(json!({ "id": conflict.id, "kept": "mine" }))
        }
    }
}

/// Resolves a conflict by replacing the tree of an unmounted volume with the other side.
///
/// # Errors
/// `Busy` if the volume is mounted, or is owned elsewhere.
pub(crate) fn keep_theirs(dir: &Path, id: Option<&String>) -> Result<Value, Failure> {
    let mode = VolumeMode::default();
    let volume = Volume::start(dir, &mode, &StartOptions::new(Intent::Own))?;
    let conflict = find(&volume.checkpointer.conflicts(), id);
    volume.close()?;
    let id = conflict?.id;
    remove_checkout(dir, &id)?;
    let options = StartOptions { switch_to: Some(id.clone()), ..StartOptions::new(Intent::Own) };
    let volume = Volume::start(dir, &mode, &options)?;
    let published = volume.checkpointer.checkpoint(true);
    volume.close()?;
    published.map_err(failed)?;
    Ok(json!({ "id": id, "kept": "theirs" }))
}

fn remove_checkout(volume: &Path, id: &str) -> Result<(), Failure> {
    let dir = volume.join(BROWSE).join(id);
    if Lock::is_held(&dir) {
        let text = format!("the other side of conflict {id} is mounted; unmount it first");
        return Err(Failure::new(ErrorCode::Busy, text));
    }
    if dir.exists() { fs::remove_dir_all(&dir).map_err(failed) } else { Ok(()) }
}

fn checkout(volume: &Volume, conflict: &Conflict) -> Result<PathBuf, Failure> {
    remove_checkout(&volume.dir, &conflict.id)?;
    let dir = volume.dir.join(BROWSE).join(&conflict.id);
    prepare_folder(&dir)?;
    let lock = Lock::take(&dir)?;
    let checkpoints = dir.join("checkpoints");
    copy_checkpoint(conflict, &checkpoints)?;
    let namespace = new_namespace(&dir)?;
    let loaded = load_head(&conflict.head, (&namespace, &checkpoints), false).map_err(failed)?;
    // This side's URLs come first, because they have this machine's paths and credentials.
    let mut specs = volume.registry.specs();
    for spec in &loaded.recovered.backends {
        if specs.iter().all(|known| known.id != spec.id) {
            specs.push(spec.clone());
        }
    }
    let backends = open_readers(&specs, &dir);
    let survey = Survey::run(volume.identity.id, &backends, &volume.bridge, SURVEY_DEADLINE);
    let recovered = loaded.check(&namespace, &survey).map_err(failed)?;
    namespace.engine().persist().map_err(failed)?;
    drop((namespace, survey, backends));
    write_settings(&dir, &specs, &recovered.policy, &recovered.definitions)?;
    let cache = LocalChange { role: Some(LocalRole::Cache), cache_bytes: Some(BROWSE_CACHE) };
    complete_folder(&dir, lock, &recovered, &cache)?;
    Ok(dir)
}

fn compare(
    volume: &Volume,
    conflict: &Conflict,
    path: &[u8],
    limit: usize,
) -> Result<Comparison, Failure> {
    volume.vfs.commit_all().map_err(failed)?;
    let scratch = tempfile::tempdir_in(&conflict.dir).map_err(failed)?;
    copy_checkpoint(conflict, scratch.path())?;
    let theirs = new_namespace(scratch.path())?;
    load_head(&conflict.head, (&theirs, scratch.path()), true).map_err(failed)?;
    let (names, shown) = split_path(path)?;
    let mut walk =
        Walk { mine: &volume.namespace, theirs: &theirs, limit, found: Comparison::default() };
    let start = [walk.mine, walk.theirs].map(|tree| resolve(tree, &names));
    let [mine, theirs] = start;
    let (mine, theirs) = (mine.map_err(failed)?, theirs.map_err(failed)?);
    if mine.is_none() && theirs.is_none() {
        return Err(Failure::new(ErrorCode::NotFound, format!("neither side has {shown}")));
    }
    let path: Vec<u8> = names.iter().flat_map(|name| [b"/", name.as_bytes()].concat()).collect();
    walk.run(path, mine, theirs).map_err(failed)?;
    walk.found.differences.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(Comparison { id: conflict.id.clone(), ..walk.found })
}

fn child(tree: &Namespace, directory: Ino, name: &Name) -> Result<Option<Ino>, MetadataError> {
    match tree.lookup(directory, name) {
        Err(MetadataError::NotFound | MetadataError::NotADirectory(_)) => Ok(None),
        entry => entry.map(|entry| Some(entry.ino)),
    }
}

fn resolve(tree: &Namespace, names: &[Name]) -> Result<Option<Ino>, MetadataError> {
    names
        .iter()
        .try_fold(Some(Ino::ROOT), |at, name| at.map_or(Ok(None), |at| child(tree, at, name)))
}

/// Walks two trees side by side.
struct Walk<'w> {
    mine: &'w Namespace,
    theirs: &'w Namespace,
    pub(crate) limit: usize,
    found: Comparison,
}

impl Walk<'_> {
    fn run(
        &mut self,
        path: Vec<u8>,
        mine: Option<Ino>,
        theirs: Option<Ino>,
    ) -> Result<(), MetadataError> {
        let mut directories = Vec::from_iter(self.visit(path, mine, theirs)?);
        while let Some((path, mine, theirs)) = directories.pop() {
            let below = |name: &Name| [&path[..], b"/", name.as_bytes()].concat();
            each_entry(self.theirs, theirs, &mut |name, entry| {
                let own = child(self.mine, mine, name)?;
                directories.extend(self.visit(below(name), own, Some(entry.ino))?);
                Ok(())
            })?;
            each_entry(self.mine, mine, &mut |name, entry| {
                if child(self.theirs, theirs, name)?.is_none() {
                    self.visit(below(name), Some(entry.ino), None)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Compares one path. Returns it if it is a directory on both sides.
    fn visit(
        &mut self,
        mut path: Vec<u8>,
        mine: Option<Ino>,
        theirs: Option<Ino>,
    ) -> Result<Option<(Vec<u8>, Ino, Ino)>, MetadataError> {
        let a = mine.map(|ino| self.mine.inode(ino)).transpose()?;
        let b = theirs.map(|ino| self.theirs.inode(ino)).transpose()?;
        let is_directory = |inode: &InodeRecord| inode.kind == FileKind::Directory;
        let content = |one: &InodeRecord| (one.kind, one.content, one.target.clone(), one.rdev);
        let attributes = |one: &InodeRecord| (one.mode, one.uid, one.gid, one.policy.clone());
        let difference = match (&a, &b) {
            (Some(_), None) => Some(Difference::OnlyMine),
            (None, Some(_)) => Some(Difference::OnlyTheirs),
            (Some(a), Some(b)) if content(a) != content(b) => Some(Difference::Content),
            (Some(a), Some(b)) if attributes(a) != attributes(b) => Some(Difference::Attributes),
            _ => None,
        };
        let directories = a.iter().chain(&b).all(is_directory);
        let descend = mine.zip(theirs).filter(|_| directories).map(|(a, b)| (path.clone(), a, b));
        if let Some(difference) = difference {
            self.found.total += 1;
            if self.found.differences.len() < self.limit {
                path.extend(directories.then_some(b'/'));
                self.found
                    .differences
                    .push(DifferingPath { difference, path: printable_path(&path) });
            }
        }
        Ok(descend)
    }
}

fn each_entry(
    tree: &Namespace,
    directory: Ino,
    visit: &mut dyn FnMut(&Name, &DentryRecord) -> Result<(), MetadataError>,
) -> Result<(), MetadataError> {
    let mut after = 0;
    loop {
        let page = tree.read_directory(directory, after, PAGE)?;
        for (name, entry) in &page.entries {
            after = entry.cookie;
            visit(name, entry)?;
        }
        if page.last {
            return Ok(());
        }
    }
}
