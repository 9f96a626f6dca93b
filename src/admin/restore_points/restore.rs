//! `cairn restore`: brings back a path as it was at a restore point or snapshot. No data is copied.

use super::in_place::InPlace;
use super::select::{State, path_of};
use super::versions::{history, never_existed};
use crate::admin::backup::interruption::Interruption;
use crate::admin::backup::transfer::create_atomically;
use crate::admin::error::{Error, failed, usage};
use crate::admin::files::names::NameEditor;
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::metadata::{
    EventKind, MetadataError, NewNode, Restoration, SetAttributes, TreeCounts, TreeNode, TreeView,
};
use crate::protocol::failure::ErrorCode;
use crate::protocol::handler::ProgressReport;
use crate::protocol::operations::restore_points::{RestorePath, RestoredPath};
use crate::types::input::time::local_time;
use crate::types::{FileKind, Ino, Name, printable};
use crate::vfs::VfsError;
use crate::volume::lookup::{split_path, vfs_failure};
use crate::volume::spool::Spool;
use crate::volume::{Volume, record_event};

pub(crate) const OPERATIONS: &[Registered] = &[register::<RestorePath>()];

/// Returns the newest state that has a path which no longer exists.
fn last_state_with(volume: &Volume, names: &[Name], is_in_place: bool) -> Result<State, Error> {
    if is_in_place && volume.vfs.resolve(names).is_ok() {
        return Err(usage(format!(
            "{} exists, so --at must say which version to restore\nhint: `cairn versions` lists them",
            path_of(names)
        )));
    }
    let last = history(volume, names)?.into_iter().rfind(|(_, node)| node.is_some());
    Ok(last.ok_or_else(|| never_existed(names))?.0)
}

/// Returns the directory that contains a path, and recreates it and its ancestors as they were.
fn restore_parents(
    volume: &Volume,
    (state, view): (&State, &TreeView<'_>),
    parents: &[Name],
) -> Result<Ino, Error> {
    let mut at = Ino::ROOT;
    for (depth, name) in parents.iter().enumerate() {
        let names = &parents[..=depth];
        let fail = |error| vfs_failure(error, &path_of(names));
        match volume.vfs.lookup(at, name) {
            Ok((ino, inode)) if inode.kind == FileKind::Directory => at = ino,
            Ok(_) => return Err(fail(MetadataError::NotADirectory(at).into()).into()),
            Err(VfsError::Metadata(MetadataError::NotFound)) => {
                let old = state.scope(names).map(|(top, below)| view.resolve(top, below));
                let old = old.transpose().map_err(failed)?.flatten();
                let old = old.ok_or_else(|| fail(MetadataError::NotFound.into()))?;
                let old = TreeNode::load(view, old).map_err(failed)?;
                at = create_directory(volume, (at, name), &old).map_err(fail)?;
            }
            Err(error) => return Err(fail(error).into()),
        }
    }
    Ok(at)
}

/// Creates an empty directory with the attributes and the policy of `old`.
fn create_directory(
    volume: &Volume,
    (parent, name): (Ino, &Name),
    old: &TreeNode,
) -> Result<Ino, VfsError> {
    let node = NewNode {
        kind: FileKind::Directory,
        mode: 0o700,
        umask: None,
        uid: old.inode.uid,
        gid: old.inode.gid,
        rdev: 0,
        target: Vec::new(),
        now: volume.clock.now(),
    };
    let making = volume.vfs.begin_making(parent, name);
    let ino = making.graft(parent, name, &node, &SetAttributes::default(), &[], None)?;
    if !old.inode.policy.is_empty() {
        making.set_policy(ino, &old.inode.policy)?;
    }
    volume.vfs.restore_attributes(ino, old).map(|()| ino)
}

/// Returns the name of a restore point that has the current tree.
fn point_of_now(volume: &Volume) -> Result<String, Error> {
    volume.vfs.commit_all().map_err(failed)?;
    let points = volume.namespace.restore_points();
    if let Some(newest) = points.all.last()
        && volume.namespace.unchanged_state().map_err(failed)?.is_some()
    {
        return Ok(newest.name());
    }
    let point = volume.vfs.create_restore_point(None);
    Ok(point.map_err(|error| vfs_failure(error, "restore"))?.name())
}

impl Operation for RestorePath {
    fn run(self, context: Context<'_>) -> Result<RestoredPath, Error> {
        let Context { volume, mountpoint, client, progress, .. } = context;
        let (names, _) = split_path(&self.path)?;
        if volume.vfs.is_read_only() {
            return Err(usage("cannot restore anything: the volume is mounted read-only"));
        }
        // Blocks local garbage collection until the restored files refer to their content.
        let _hold = volume.store.hold();
        let state = match &self.at {
            Some(at) => State::select(volume, at)?,
            None => last_state_with(volume, &names, self.to.is_none())?,
        };
        if state.is_current() {
            return Err(usage(
                "choose an earlier time than now\nhint: `cairn versions` lists them",
            ));
        }
        let (view, top) = state.open(volume, &names)?;
        let top = top.ok_or_else(|| {
            let text = format!(
                "{} did not exist at {} ({})\nhint: `cairn versions` shows when it did",
                path_of(&names),
                local_time(&state.moment().time),
                printable(&state.name)
            );
            Error::new(ErrorCode::NotFound, text)
        })?;
        let mut restoration = Restoration { skips_lost_files: true, ..Restoration::default() };
        let inode = view.inode(top).map_err(failed)?;
        if restoration.skips(&volume.namespace, top, &inode).map_err(failed)? {
            let text = format!(
                "the content of that version of {} is no longer stored\nhint: `cairn versions` \
                 shows which versions are; older ones may be in a backup",
                path_of(&names)
            );
            return Err(Error::new(ErrorCode::NotFound, text));
        }
        let interruption = Interruption::of_client(volume, client);
        let mut report_files = |done: u64| {
            progress(ProgressReport { what: "files restored".into(), done, total: None });
            interruption.stop("the restore")
        };
        let mut report = RestoredPath { from: state.moment(), ..RestoredPath::default() };
        if let Some(to) = &self.to {
            let spool = Spool::new(&volume.dir).map_err(failed)?;
            let (counts, _) = create_atomically(volume, to, spool, |making, destination| {
                let mut on_page = |counts: &TreeCounts| {
                    report_files(counts.files).map_err(|error| std::io::Error::other(error).into())
                };
                let copied =
                    making.copy_from((&view, top), destination, &mut restoration, &mut on_page);
                copied.map_err(|error| vfs_failure(error, "restore").into())
            })?;
            (report.path, report.files) = (path_of(&split_path(to)?.0), counts.files);
            (report.directories, report.bytes) = (counts.directories, counts.bytes);
        } else {
            (report.path, report.undo) = (path_of(&names), Some(point_of_now(volume)?));
            let parents = &names[..names.len().saturating_sub(1)];
            let parent = restore_parents(volume, (&state, &view), parents)?;
            let editor = NameEditor::new(mountpoint.map(Into::into));
            let mut in_place = InPlace {
                volume,
                editor: &editor,
                view: &view,
                deletes: self.delete,
                restoration: &mut restoration,
                report: &mut report,
                progress: &mut report_files,
            };
            in_place.run(top, parent, &names)?;
            volume.namespace.engine().persist().map_err(failed)?;
            let detail = format!("before {} was restored from {}", report.path, report.from.name);
            let undo = report.undo.as_deref().unwrap_or_default();
            record_event(volume, EventKind::SnapshotCreated, undo, &detail);
        }
        report.lost_files = restoration.lost_files;
        for ino in restoration.first_lost {
            report.lost.extend(view.path_of(ino).map_err(failed)?.as_ref().map(path_of));
        }
        Ok(report)
    }
}
