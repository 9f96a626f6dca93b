//! `cairn snapshot`: creates, lists, holds, removes and restores snapshots.
//!
//! The commands present two mechanisms as one list:
//!
//! - A *manual snapshot* is a frozen copy of a directory tree.
//! - A restore point is listed as a snapshot if it is pinned: a schedule created it, or the user
//!   holds it.
//!
//! Each command first checks which kind a name refers to. If both kinds have the name, the manual
//! snapshot is meant.

use std::ops::ControlFlow;

use cairnfs_base::types::error::{Result, busy, damaged, failed, not_found, usage};
use cairnfs_base::types::input::time::rfc3339_rounded_up;
use cairnfs_base::types::{Ino, Name, Suggestion, printable};
use cairnfs_metadata::{EventKind, MetadataError, RestorePoint, SnapshotNote, TreeCounts};
use cairnfs_vfs::VfsError;
use cairnfs_volume::lookup::{resolve, split_path, vfs_failure};
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::restore_points::RestoredPath;
use cairnfs_volume::protocol::operations::snapshot::{
    CreateSnapshot, HeldSnapshot, HoldSnapshot, ListSnapshots, RemoveSnapshot, RemovedSnapshot,
    RestoreSnapshot, RestoredTree, ShowSnapshot, Snapshot, SnapshotDetails, Snapshots,
};
use cairnfs_volume::workers::restore_points::RestorePointKeeper;
use cairnfs_volume::{Volume, record_event};
use rustix::io::Errno;

use super::files::tree::each_file;
use super::restore::earlier::Earlier;
use super::restore::{Destination, restore};
use super::timeline::open::Timeline;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[
    register::<CreateSnapshot>(),
    register::<ListSnapshots>(),
    register::<ShowSnapshot>(),
    register::<HoldSnapshot>(),
    register::<RemoveSnapshot>(),
    register::<RestoreSnapshot>(),
];

fn describe_manual(name: &Name, note: &SnapshotNote) -> Snapshot {
    Snapshot {
        name: printable(&String::from_utf8_lossy(name.as_bytes())),
        created: rfc3339_rounded_up(note.created),
        path: note.path.clone(),
        files: note.files,
        directories: note.directories,
        bytes: note.bytes,
        restore_point: false,
        schedule: None,
        held: false,
        incomplete: false,
    }
}

fn describe_point(point: &RestorePoint) -> Snapshot {
    Snapshot {
        name: point.name(),
        created: rfc3339_rounded_up(point.created),
        path: "/".into(),
        files: point.files,
        directories: point.directories,
        bytes: point.bytes,
        restore_point: true,
        schedule: point.schedule.clone(),
        held: point.held,
        incomplete: point.is_incomplete,
    }
}

/// Sets [`Snapshot::incomplete`] on those of `snapshots` that have a file whose content is lost.
fn flag_incomplete(volume: &Volume, snapshots: &mut [Snapshot]) -> Result<()> {
    let incomplete = volume.replicator.lost_contents().incomplete_snapshots()?;
    for snapshot in snapshots {
        let names = if snapshot.restore_point { &incomplete.points } else { &incomplete.manual };
        snapshot.incomplete |= names.contains(&snapshot.name);
    }
    Ok(())
}

/// Like [`flag_incomplete`], for one snapshot.
fn flagged(volume: &Volume, mut snapshot: Snapshot) -> Result<Snapshot> {
    flag_incomplete(volume, std::slice::from_mut(&mut snapshot))?;
    Ok(snapshot)
}

/// Returns the restore point with this name, unless a manual snapshot has the name too.
fn find_point(volume: &Volume, text: &str) -> Option<RestorePoint> {
    let points = volume.namespace.points.list();
    let point = points.all.iter().find(|point| point.name() == text)?;
    // If the snapshots cannot be listed, the caller's own search reports that.
    let snapshots = volume.namespace.snapshots().ok()?;
    let is_shadowed = snapshots.iter().any(|(name, ..)| name.as_bytes() == text.as_bytes());
    if is_shadowed { None } else { Some(point.clone()) }
}

fn refuse_read_only(volume: &Volume) -> Result<()> {
    if volume.vfs.is_read_only() {
        return Err(usage("cannot change snapshots: the volume is mounted read-only"));
    }
    Ok(())
}

/// After restore points have been held, released or removed, updates the contents that they
/// reference, and makes the change durable.
fn apply_point_changes(volume: &Volume) -> Result<()> {
    RestorePointKeeper::new(volume).sweep()?;
    volume.namespace.engine().persist().map_err(failed)
}

impl Operation for HoldSnapshot {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<HeldSnapshot> {
        let Some(point) = find_point(volume, &self.name) else {
            find_manual(volume, &self.name)?;
            return Err(usage(format!(
                "snapshot `{}` was created by hand, so it never expires and needs no hold",
                printable(&self.name)
            )));
        };

        refuse_read_only(volume)?;
        let _gc_pause = volume.store.hold();
        volume.namespace.points.hold(point.number, self.held)?;
        apply_point_changes(volume)?;
        flagged(volume, describe_point(&RestorePoint { held: self.held, ..point }))
            .map(HeldSnapshot)
    }
}

fn parse_name(text: &str) -> Result<Name> {
    let name = Name::new(text).ok().filter(|name| !name.as_bytes().starts_with(b"."));
    name.ok_or_else(|| {
        usage(format!(
            "`{}` is not a valid snapshot name: it must be a single name that has no `/` and \
             does not start with a dot",
            printable(text)
        ))
    })
}

/// Returns a callback that reports the file count, and fails once the volume is shutting down.
fn progress_reporter<'c>(
    volume: &'c Volume,
    progress: Progress<'c>,
) -> impl FnMut(&TreeCounts) -> Result<(), MetadataError> + 'c {
    move |counts| {
        if volume.shutdown.is_triggered() {
            return Err(MetadataError::Io(std::io::Error::other("the volume is being unmounted")));
        }
        progress(ProgressReport { what: "files".into(), done: counts.files, total: None });
        Ok(())
    }
}

impl Operation for CreateSnapshot {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<Snapshot> {
        let now = humantime::format_rfc3339_seconds(volume.clock.now().to_system()).to_string();
        let text = self.name.unwrap_or_else(|| now.replace(':', "-"));
        let name = parse_name(&text)?;
        let (root_ino, display_path) = resolve(volume, &self.path)?;
        let creation =
            volume.vfs.create_snapshot(&name, root_ino, &mut progress_reporter(volume, progress));
        let note = creation.map_err(|error| match error {
            VfsError::Metadata(MetadataError::Exists) => {
                usage(format!("snapshot `{text}` already exists; choose another name"))
            }
            VfsError::Posix(Errno::ROFS) if root_ino.is_frozen() => {
                usage(format!("{display_path} is already part of a snapshot"))
            }
            VfsError::Metadata(MetadataError::NotADirectory(_)) => {
                usage(format!("{display_path} is not a directory; specify its parent directory"))
            }
            error => vfs_failure(error, &display_path),
        })?;
        record_event(volume, EventKind::SnapshotCreated, &text, &note.path);
        flagged(volume, describe_manual(&name, &note))
    }
}

impl Operation for ListSnapshots {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Snapshots> {
        let manual = volume.namespace.snapshots()?;
        let mut snapshots: Vec<_> =
            manual.iter().map(|(name, _, note)| describe_manual(name, note)).collect();

        // Insert the pinned restore points by their time of creation.
        let points = volume.namespace.points.list();
        for point in points.all.iter().filter(|point| point.is_pinned()).map(describe_point) {
            let position = snapshots.partition_point(|earlier| earlier.created <= point.created);
            snapshots.insert(position, point);
        }

        flag_incomplete(volume, &mut snapshots)?;
        Ok(Snapshots { snapshots })
    }
}

/// A snapshot that was created by hand, and so is a frozen tree and not a restore point.
struct ManualSnapshot {
    name: Name,
    root: Ino,
    note: SnapshotNote,
}

fn find_manual(volume: &Volume, text: &str) -> Result<ManualSnapshot> {
    let requested_name = parse_name(text)?;
    for (name, root, note) in volume.namespace.snapshots()? {
        if name == requested_name {
            return Ok(ManualSnapshot { name, root, note });
        }
    }
    Err(not_found(format!("there is no snapshot `{text}`; `cairn snapshot ls` lists them")))
}

/// Returns the size of the file data that only `point` refers to.
fn exclusive_bytes_of_point(volume: &Volume, point: &RestorePoint) -> Result<u64> {
    let mut bytes = 0;
    let scan = volume.namespace.versions.each_file_version::<MetadataError>(&mut |version| {
        // The version must be in this point alone, and no other reference to its content may exist.
        // A pinned point holds one reference itself.
        if version.points == 1
            && version.newest.number == point.number
            && let Some(record) = volume.namespace.content(&version.root)?
            && record.refs == u64::from(point.is_pinned())
        {
            bytes += record.size;
        }
        Ok(())
    });
    scan?;
    Ok(bytes)
}

/// Returns the size of the file data that only the tree at `top` refers to. This is a lower bound,
/// because it omits data that the tree refers to more than once.
fn exclusive_bytes_of_tree(volume: &Volume, top: Ino) -> Result<u64> {
    let mut bytes = 0;
    each_file(volume, top, &mut |_, root| {
        if let Some(record) = volume.namespace.content(&root)?
            && record.refs == 1
        {
            bytes += record.size;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(bytes)
}

impl Operation for ShowSnapshot {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<SnapshotDetails> {
        if let Some(point) = find_point(volume, &self.name) {
            let exclusive_bytes = exclusive_bytes_of_point(volume, &point)?;
            let snapshot = flagged(volume, describe_point(&point))?;
            return Ok(SnapshotDetails { snapshot, exclusive_bytes });
        }

        let ManualSnapshot { name, root, note } = find_manual(volume, &self.name)?;
        let exclusive_bytes = exclusive_bytes_of_tree(volume, root)?;
        let snapshot = flagged(volume, describe_manual(&name, &note))?;
        Ok(SnapshotDetails { snapshot, exclusive_bytes })
    }
}

impl Operation for RemoveSnapshot {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<RemovedSnapshot> {
        let text = self.name.as_str();
        if let Some(point) = find_point(volume, text) {
            refuse_read_only(volume)?;
            let removed_count = volume.namespace.points.remove(&[point.number])?;
            if removed_count == 0 {
                let release =
                    Suggestion::cairn("snapshot release").arg(point.name()).on(&volume.dir);
                return Err(usage(format!("snapshot `{text}` is held"))
                    .with_hint(format!("run {release} first")));
            }

            apply_point_changes(volume)?;
            record_event(volume, EventKind::SnapshotRemoved, text, "");
            return Ok(RemovedSnapshot { removed: self.name });
        }

        let name = find_manual(volume, text)?.name;
        volume.vfs.remove_snapshot(&name).map_err(|error| match error {
            VfsError::Posix(Errno::BUSY) => {
                busy(format!("snapshot `{text}` has an open file; close it and try again"))
            }
            error => vfs_failure(error, text),
        })?;
        record_event(volume, EventKind::SnapshotRemoved, text, "");
        Ok(RemovedSnapshot { removed: self.name })
    }
}

impl Operation for RestoreSnapshot {
    fn run(self, context: Context<'_>) -> Result<RestoredTree> {
        let volume = context.volume;
        let text = self.name.as_str();
        if find_point(volume, text).is_none() {
            find_manual(volume, text)?;
        }
        let (names, display_path) = split_path(&self.path)?;
        let (to, _) = split_path(&self.to)?;

        let restored = Timeline::without_backups(volume, |timeline| {
            let missing = || {
                vfs_failure(MetadataError::NotFound.into(), &format!("{display_path} in `{text}`"))
            };
            let state = timeline.in_volume.iter().find(|state| state.has_own_name(text));
            let open = timeline.open(state.ok_or_else(missing)?)?;
            let earlier = Earlier::find(open, &names)?.ok_or_else(missing)?;
            restore(context, &earlier, &Destination::new_path(&to))
        })?;
        require_all_files(restored)
    }
}

/// Converts the report of a restore to its response, or to an error if files were left out.
fn require_all_files(restored: RestoredPath) -> Result<RestoredTree> {
    if restored.lost_files > 0 {
        let path = &restored.path;
        let omission = restored.omission();
        let lost = restored.lost.join("\n  ");
        let hint = match restored.unreachable_files {
            0 => "look for them in a backup",
            _ => "attach that backend, and restore again to another destination",
        };
        let text = format!("{omission}; everything else was restored to {path}\n  {lost}");
        return Err(damaged(text).with_hint(hint));
    }

    let RestoredPath { path, files, directories, bytes, .. } = restored;
    Ok(RestoredTree { path, files, directories, bytes })
}
