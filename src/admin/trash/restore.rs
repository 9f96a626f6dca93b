//! `cairn trash restore`, by CID or by last known path.

use std::collections::BTreeMap;

use super::list::{Batch, parse_cid};
use crate::admin::backup::interruption::Interruption;
use crate::admin::error::{Error, failed, usage};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::admin::pin::select::stored_cid_version;
use crate::content::Link;
use crate::metadata::{ContentRecord, InodeRecord, MetadataError, NewNode, SetAttributes};
use crate::protocol::failure::ErrorCode;
use crate::protocol::handler::ProgressReport;
use crate::protocol::operations::gc::{
    RestoreTrash, RestoreTrashPath, RestoredFile, RestoredFiles,
};
use crate::types::{Cid, FileKind, Ino, Name, printable_path};
use crate::vfs::{GraftContent, VfsError};
use crate::volume::Volume;
use crate::volume::lookup::{split_path, vfs_failure};

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<RestoreTrash>(), register::<RestoreTrashPath>()];

/// Number of contents whose paths are searched at a time.
const SEARCH_BATCH: usize = 20_000;
/// Maximum number of files of one restore, all of which are held in memory.
const MAX_FILES: usize = 100_000;

/// Describes a new inode that only its owner can access.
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

/// Returns the record of content that can be restored.
fn restorable(volume: &Volume, root: &Cid) -> Result<ContentRecord, Error> {
    let record = volume.namespace.content(root).map_err(failed)?;
    record.filter(|record| record.good_copies().next().is_some()).ok_or_else(|| {
        let text = format!(
            "{root} is unknown or was already collected; `cairn trash ls` lists what can be restored"
        );
        Error::new(ErrorCode::NotFound, text)
    })
}

/// Downloads the content and creates a file of it, with the attributes of `old` if they are known.
/// The caller must hold the local store.
fn create_file(
    volume: &Volume,
    (root, record): (Cid, &ContentRecord),
    (parent, name): (Ino, &Name),
    old: Option<&InodeRecord>,
    path: &str,
) -> Result<(), Error> {
    volume.replicator.fetch_all(&[root]).map_err(|error| {
        let text = format!("{path}: {root} is no longer complete: {error}");
        Error::new(ErrorCode::Damaged, text).caused_by(error)
    })?;
    let is_own_profile = record.profile == volume.identity.profile;
    let content = GraftContent {
        link: Link { cid: root, size: record.size, tsize: record.tsize },
        blocks: record.blocks,
        profile: if is_own_profile { String::new() } else { record.profile.clone() },
    };
    let attributes = SetAttributes {
        // An ACL is not restored, and without it the mode could grant more than it did.
        mode: old.map(|old| old.mode & if old.has_xattrs { 0o700 } else { 0o777 }),
        mtime: old.map(|old| old.mtime),
        ..SetAttributes::default()
    };
    let node = private_node(volume, FileKind::File, old);
    let making = volume.vfs.begin_making(parent, name);
    let created = making.graft(parent, name, &node, &attributes, &[], Some(content));
    created.map(drop).map_err(|error| vfs_failure(error, path).into())
}

impl Operation for RestoreTrash {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<RestoredFile, Error> {
        let root = stored_cid_version(volume, parse_cid(&self.cid)?)?;
        let record = restorable(volume, &root)?;
        let (mut parents, path) = split_path(&self.path)?;
        let name = parents
            .pop()
            .ok_or_else(|| usage("the destination must be a new path, not the root"))?;
        let parent = volume.vfs.resolve(&parents).map_err(|e| vfs_failure(e, &path))?;
        if volume.vfs.lookup(parent, &name).is_ok() {
            return Err(usage(format!("{path} already exists; choose a new path")));
        }
        let _hold = volume.store.hold();
        create_file(volume, (root, &record), (parent, &name), None, &path)?;
        volume.namespace.engine().persist().map_err(failed)?;
        let copies_elsewhere = record.good_copies().count();
        Ok(RestoredFile { path, cid: root.to_string(), size: record.size, copies_elsewhere })
    }
}

/// Returns the newest trashed file of each path at or below `top`, by its path below `top`.
fn files_below(
    volume: &Volume,
    top: &[Name],
) -> Result<BTreeMap<Vec<Name>, (Cid, InodeRecord)>, Error> {
    let (mut found, mut after) = (BTreeMap::<_, (Cid, InodeRecord)>::new(), None);
    loop {
        let batch = Batch::read(volume, after, SEARCH_BATCH, usize::MAX)?;
        for (root, file) in batch.deleted.files {
            let Some(below) = file.names.strip_prefix(top).filter(|_| file.is_rooted) else {
                continue;
            };
            let changed = |inode: &InodeRecord| (inode.ctime.as_nanos(), inode.version);
            if found.get(below).is_none_or(|(_, known)| changed(known) < changed(&file.inode)) {
                found.insert(below.to_vec(), (root, file.inode));
            }
        }
        if found.len() > MAX_FILES {
            return Err(usage(format!(
                "the trash has more than {MAX_FILES} files there\nhint: use `cairn restore`, or \
                 restore one subdirectory at a time"
            )));
        }
        after = batch.next;
        if after.is_none() {
            return Ok(found);
        }
    }
}

/// Returns the directory at `names`, creating it for `owner` if necessary. Returns `None` if a
/// name is in use by something else.
fn ensure_directory(
    volume: &Volume,
    names: &[Name],
    owner: &InodeRecord,
    report: &mut RestoredFiles,
) -> Result<Option<Ino>, VfsError> {
    let mut at = Ino::ROOT;
    for name in names {
        at = match volume.vfs.lookup(at, name) {
            Ok((ino, inode)) if inode.kind == FileKind::Directory => ino,
            Ok(_) => return Ok(None),
            Err(VfsError::Metadata(MetadataError::NotFound)) => {
                let node = private_node(volume, FileKind::Directory, Some(owner));
                report.directories += 1;
                let making = volume.vfs.begin_making(at, name);
                making.graft(at, name, &node, &SetAttributes::default(), &[], None)?
            }
            Err(error) => return Err(error),
        };
    }
    Ok(Some(at))
}

impl Operation for RestoreTrashPath {
    fn run(
        self,
        Context { volume, client, progress, .. }: Context<'_>,
    ) -> Result<RestoredFiles, Error> {
        let (top, source) = split_path(&self.path)?;
        let (destination, path) = split_path(self.to.as_ref().unwrap_or(&self.path))?;
        let _hold = volume.store.hold();
        let files = files_below(volume, &top)?;
        if files.is_empty() {
            let text = format!(
                "the trash has no file whose last known path is at or below {source}\nhint: `cairn \
                 trash ls` lists the trash, and `cairn versions` the restore points"
            );
            return Err(Error::new(ErrorCode::NotFound, text));
        }
        let mut report = RestoredFiles { path, ..RestoredFiles::default() };
        let interruption = Interruption::of_client(volume, client);
        let total = Some(files.len() as u64);
        for (below, (root, old)) in files {
            interruption.stop("the restore")?;
            progress(ProgressReport { what: "files restored".into(), done: report.files, total });
            let names = [destination.as_slice(), &below].concat();
            let Some((name, parents)) = names.split_last() else { continue };
            let bytes: Vec<&[u8]> = names.iter().map(Name::as_bytes).collect();
            let path = printable_path(&bytes.join(&b'/'));
            let parent = ensure_directory(volume, parents, &old, &mut report);
            let parent = parent.map_err(|error| vfs_failure(error, &path))?;
            let Some(parent) = parent.filter(|at| volume.vfs.lookup(*at, name).is_err()) else {
                report.existing += 1;
                continue;
            };
            let record = restorable(volume, &root)?;
            create_file(volume, (root, &record), (parent, name), Some(&old), &path)?;
            report.files += 1;
            report.bytes += record.size;
        }
        if report.files == 0 {
            return Err(usage(format!(
                "nothing was restored, because {} exists and is not replaced\nhint: add a new path \
                 as the destination",
                report.path
            )));
        }
        volume.namespace.engine().persist().map_err(failed)?;
        Ok(report)
    }
}
