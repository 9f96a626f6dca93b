//! `cairn restore`: brings back a path as it was at a restore point or snapshot. No data is copied.
//!
//! The restored inodes refer to the contents that the earlier state still keeps. With `--to`, the
//! tree appears atomically at a new path. Otherwise [`InPlace`] changes the current tree, after a
//! restore point has been made with which the restore can be undone.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use cairnfs_base::types::error::{Error, Result, damaged, failed, not_found, usage};
use cairnfs_base::types::input::time::exact_local_time;
use cairnfs_base::types::{FileKind, Ino, Name, Suggestion, printable};
use cairnfs_metadata::{
    Compared, Comparison, EventKind, InodeRecord, MetadataError, NewNode, PointKind, Restoration,
    SetAttributes, Sources, TreeCounts, TreeNode, TreeView,
};
use cairnfs_vfs::VfsError;
use cairnfs_volume::lookup::{split_path, vfs_failure};
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::restore_points::{
    LocateVersion, LocatedVersion, RestorePath, RestoredPath,
};
use cairnfs_volume::spool::Spool;
use cairnfs_volume::workers::restore_points::mass_change::excuse_losses;
use cairnfs_volume::{Volume, record_event};

use super::in_place::InPlace;
use super::last_state::last_state_with;
use super::select::{State, path_of};
use super::sources::VolumeSources;
use crate::backup::interruption::Interruption;
use crate::backup::transfer::create_atomically;
use crate::files::names::{EntryPath, NameEditor};
use crate::files::staging::StagingName;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<RestorePath>(), register::<LocateVersion>()];

/// Returns the command that lists the versions of a path.
fn versions_command(volume: &Volume, names: &[Name]) -> Suggestion {
    let mut path = PathBuf::from("/");
    path.extend(names.iter().map(|name| OsStr::from_bytes(name.as_bytes())));
    Suggestion::cairn("versions").path(path).on(&volume.dir)
}

/// The earlier version of a path.
struct Source<'v> {
    state: State,
    view: TreeView<'v>,
    /// The inode of the path in `view`.
    top: Ino,
}

/// Opens the state that `at` selects, or the last one with the path, and finds the path in it.
fn open_source<'v>(volume: &'v Volume, names: &[Name], at: Option<&str>) -> Result<Source<'v>> {
    let state = match at {
        Some(at) => State::select(volume, at)?,
        None => last_state_with(volume, names)?,
    };
    if state.is_current() {
        return Err(
            usage("choose an earlier time than now").with_hint("`cairn versions` lists them")
        );
    }

    let (view, top) = state.open(volume, names)?;
    let top = top.ok_or_else(|| {
        not_found(format!(
            "{} did not exist at {} ({})",
            path_of(names),
            exact_local_time(&state.moment().time),
            printable(&state.name)
        ))
        .with_hint(format!("{} shows when it did", versions_command(volume, names)))
    })?;
    Ok(Source { state, view, top })
}

/// Fails if the top of a restore is a file whose content `sources` cannot supply.
pub(crate) fn require_readable(
    volume: &Volume,
    sources: Arc<dyn Sources>,
    top: Ino,
    inode: &InodeRecord,
    names: &[Name],
) -> Result<()> {
    let mut restoration = Restoration::limited_to(sources);
    if !restoration.skips(&volume.namespace.deltas, top, inode).map_err(failed)? {
        return Ok(());
    }

    let path = path_of(names);
    if let Some(backend) = restoration.unreachable_backends.first() {
        let problem =
            format!("that version of {path} is on backend \"{backend}\", which is unreachable");
        return Err(damaged(problem).with_hint("attach it, and restore again"));
    }

    let versions = versions_command(volume, names);
    Err(not_found(format!("the content of that version of {path} is no longer stored"))
        .with_hint(format!("{versions} shows which versions are; older ones may be in a backup")))
}

/// Names the files that a restore of `top`, whose path is `names`, has left out.
pub(crate) fn report_lost_files(
    view: &TreeView<'_>,
    top: Ino,
    names: &[Name],
    restoration: &Restoration,
    report: &mut RestoredPath,
) -> Result<()> {
    report.lost_files = restoration.lost_files;
    report.unreachable_files = restoration.unreachable_files;
    report.unreachable_backends =
        restoration.unreachable_backends.iter().map(ToString::to_string).collect();

    for ino in &restoration.first_lost {
        let path = match view.path_below(top, *ino).map_err(failed)? {
            Some(below) => Some([names, &below].concat()),
            // A file with hard links may know only its parent elsewhere.
            None => view.path_of(*ino).map_err(failed)?,
        };
        report.lost.extend(path.as_ref().map(path_of));
    }

    Ok(())
}

impl Operation for LocateVersion {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<LocatedVersion> {
        let (names, _) = split_path(&self.path)?;
        let Source { state, view, top } = open_source(volume, &names, self.at.as_deref())?;
        let mut report = RestoredPath { from: state.moment(), ..RestoredPath::default() };
        let mut restoration = Restoration::limited_to(VolumeSources::probing(volume));
        let mut walk = Comparison::new(&view, Some(top), &view, None).map_err(failed)?;
        while let Some(step) = walk.step().map_err(failed)? {
            let Compared::Entry(pair) = step else { continue };
            let Some(node) = &pair.old else { continue };
            if node.is_directory() {
                report.directories += 1;
                walk.enter(pair);
                continue;
            }

            let is_unreadable = restoration
                .skips(&volume.namespace.deltas, node.ino, &node.inode)
                .map_err(failed)?;
            if !is_unreadable {
                report.files += 1;
                report.bytes += if node.inode.kind == FileKind::File { node.inode.size } else { 0 };
            }
        }

        report_lost_files(&view, top, &names, &restoration, &mut report)?;
        Ok(LocatedVersion { path: state.browsable_path(&names), report })
    }
}

/// Returns the directory whose path is `parents`. Any directory of that path that no longer exists
/// is recreated as it was in `state`.
fn restore_parents(
    volume: &Volume,
    editor: &NameEditor,
    state: &State,
    view: &TreeView<'_>,
    parents: &[Name],
) -> Result<Ino> {
    let mut parent = Ino::ROOT;
    for (depth, name) in parents.iter().enumerate() {
        let names = &parents[..=depth];
        let path_error = |error| vfs_failure(error, &path_of(names));
        match volume.vfs.lookup(parent, name) {
            Ok((ino, inode)) if inode.kind == FileKind::Directory => parent = ino,
            Ok(_) => return Err(path_error(MetadataError::NotADirectory(parent).into())),
            Err(VfsError::Metadata(MetadataError::NotFound)) => {
                let old = match state.scope(names) {
                    Some((top, below)) => view.resolve(top, below).map_err(failed)?,
                    None => None,
                };
                let old = old.ok_or_else(|| path_error(MetadataError::NotFound.into()))?;
                let old = TreeNode::load(view, old).map_err(failed)?;

                let parents = parents[..depth].to_vec();
                let entry =
                    EntryPath { parents, parent, name: name.clone(), display_path: path_of(names) };
                let mut staging = StagingName::new(parent);
                parent = staging.create(volume, editor, &entry, |hidden_name| {
                    create_directory(volume, parent, hidden_name, &old).map_err(path_error)
                })?;
                staging.close(volume)?;
            }
            Err(error) => return Err(path_error(error)),
        }
    }

    Ok(parent)
}

/// Creates an empty directory with the attributes and the policy of `old`.
pub(crate) fn create_directory(
    volume: &Volume,
    parent: Ino,
    name: &Name,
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

    let pending_entry = volume.vfs.begin_making(parent, name);
    let ino = pending_entry.graft(parent, name, &node, &SetAttributes::default(), &[], None)?;
    volume.vfs.restore_attributes(ino, old).map(|()| ino)
}

/// Returns the name of a restore point that has the current tree, with which a restore can be
/// undone. Creates one, unless nothing has changed since the newest.
pub(super) fn ensure_undo_point(volume: &Volume) -> Result<String> {
    if volume.vfs.unchanged_point_state().map_err(failed)?.is_some()
        && let Some(newest) = volume.namespace.points.list().all.last()
    {
        return Ok(newest.name());
    }
    let point = volume.vfs.create_restore_point(PointKind::BeforeBurst);
    Ok(point.map_err(|error| vfs_failure(error, "restore"))?.name())
}

/// Returns the error for a path that still exists, and for which no version was chosen.
fn version_required_error(volume: &Volume, names: &[Name]) -> Error {
    let problem = format!("{} exists, so --at must say which version to restore", path_of(names));
    usage(problem).with_hint(format!("{} lists them", versions_command(volume, names)))
}

/// Returns the rule that a copy of `top` needs in the directory `parent` to keep its earlier
/// policy.
fn rule_to_keep(
    volume: &Volume,
    view: &TreeView<'_>,
    top: Ino,
    inode: &InodeRecord,
    parent: Ino,
) -> Result<Option<String>> {
    let earlier_policy = volume.vfs.policy_in(view, top).map_err(failed)?;
    volume.vfs.rule_to_keep(&earlier_policy, parent, &inode.policy).map_err(failed)
}

/// Logs the restore point with which a restore in place can be undone.
fn record_undo_point(volume: &Volume, report: &RestoredPath) {
    let detail = format!("before {} was restored from {}", report.path, report.from.name);
    let undo = report.undo.as_deref().unwrap_or_default();
    record_event(volume, EventKind::SnapshotCreated, undo, &detail);
}

impl Operation for RestorePath {
    fn run(self, context: Context<'_>) -> Result<RestoredPath> {
        let Context { volume, mountpoint, client, progress, .. } = context;
        let (names, _) = split_path(&self.path)?;
        if volume.vfs.is_read_only() {
            return Err(usage("cannot restore anything: the volume is mounted read-only"));
        }

        // Blocks local garbage collection until the restored files refer to their content.
        let _hold = volume.store.hold();
        // The user asked for files to be replaced, so that is not reported as a mass change.
        let _intended_losses = volume.vfs.bursts().intend_losses();
        if self.at.is_none() && self.to.is_none() && volume.vfs.resolve(&names).is_ok() {
            return Err(version_required_error(volume, &names));
        }

        let Source { state, view, top } = open_source(volume, &names, self.at.as_deref())?;
        let sources: Arc<dyn Sources> = VolumeSources::probing(volume);
        let mut restoration = Restoration::limited_to(Arc::clone(&sources));
        let inode = view.inode(top).map_err(failed)?;
        require_readable(volume, Arc::clone(&sources), top, &inode, &names)?;

        let interruption = Interruption::of_client(volume, client);
        let is_cancelled = || interruption.check("the restore").is_err();
        // Versions that are stored only as differences to another version need their blocks first.
        volume
            .vfs
            .rebuild_deltas_for_restore(&view, top, sources.as_ref(), &is_cancelled)
            .map_err(|error| vfs_failure(error, &path_of(&names)))?;

        let mut report_files = |done: u64| {
            progress(ProgressReport { what: "files restored".into(), done, total: None });
            interruption.check("the restore")
        };

        let mut report = RestoredPath { from: state.moment(), ..RestoredPath::default() };
        if let Some(to) = &self.to {
            let spool = Spool::new(&volume.dir).map_err(failed)?;
            let created =
                create_atomically(volume, mountpoint, to, spool, |pending_entry, parent, name| {
                    restoration.top_rule = rule_to_keep(volume, &view, top, &inode, parent)?;
                    let mut on_page = |counts: &TreeCounts| {
                        report_files(counts.files)
                            .map_err(|error| std::io::Error::other(error).into())
                    };
                    let copied = pending_entry.copy_from(
                        &view,
                        top,
                        parent,
                        name,
                        &mut restoration,
                        &mut on_page,
                    );
                    copied.map_err(|error| vfs_failure(error, "restore"))
                });
            let counts = created?.output;
            let (new_names, _) = split_path(to)?;
            report.path = path_of(&new_names);
            report.files = counts.files;
            report.directories = counts.directories;
            report.bytes = counts.bytes;
        } else {
            report.path = path_of(&names);
            report.undo = Some(ensure_undo_point(volume)?);
            let parents = &names[..names.len().saturating_sub(1)];
            let editor = NameEditor::new(mountpoint.map(Into::into));
            let parent = restore_parents(volume, &editor, &state, &view, parents)?;
            let mut in_place = InPlace {
                volume,
                editor: &editor,
                view: &view,
                copy_from_other_volume: None,
                deletes_extra_names: self.delete,
                restoration: &mut restoration,
                report: &mut report,
                progress: &mut report_files,
            };

            let result = in_place.run(top, parent, &names);
            // Even a failed restore may have replaced files, which is not a mass change either.
            excuse_losses(&volume.namespace).map_err(failed)?;
            result?;
            volume.namespace.engine().persist().map_err(failed)?;
            record_undo_point(volume, &report);
        }

        report_lost_files(&view, top, &names, &restoration, &mut report)?;
        Ok(report)
    }
}
