//! `cairn snapshot`: creates, lists, removes and restores snapshots.

use std::ops::ControlFlow;

use rustix::io::Errno;

use super::backup::transfer::create_atomically;
use super::files::tree::each_file;
use crate::admin::error::{Error, failed, usage};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::metadata::{EventKind, MetadataError, SnapshotNote, TreeCounts};
use crate::protocol::failure::ErrorCode;
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::operations::snapshot::{
    CreateSnapshot, ListSnapshots, RemoveSnapshot, RemovedSnapshot, RestoreSnapshot, RestoredTree,
    ShowSnapshot, Snapshot, SnapshotDetails, Snapshots,
};
use crate::types::{Ino, Name, printable};
use crate::vfs::VfsError;
use crate::volume::lookup::{resolve, split_path, vfs_failure};
use crate::volume::spool::Spool;
use crate::volume::{Volume, record_event};

pub(crate) const OPERATIONS: &[Registered] = &[
    register::<CreateSnapshot>(),
    register::<ListSnapshots>(),
    register::<ShowSnapshot>(),
    register::<RemoveSnapshot>(),
    register::<RestoreSnapshot>(),
];

fn describe(name: &Name, note: &SnapshotNote) -> Snapshot {
    Snapshot {
        name: printable(&String::from_utf8_lossy(name.as_bytes())),
        created: humantime::format_rfc3339_seconds(note.created.to_system()).to_string(),
        path: note.path.clone(),
        files: note.files,
        directories: note.directories,
        bytes: note.bytes,
    }
}

fn parse_name(text: &str) -> Result<Name, Error> {
    let name = Name::new(text).ok().filter(|name| !name.as_bytes().starts_with(b"."));
    name.ok_or_else(|| {
        let text = format!(
            "`{}` is not a valid snapshot name: it must be a single name that has no `/` and \
             does not start with a dot",
            printable(text)
        );
        usage(text)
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
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<Snapshot, Error> {
        let now = humantime::format_rfc3339_seconds(volume.clock.now().to_system()).to_string();
        let text = self.name.unwrap_or_else(|| now.replace(':', "-"));
        let name = parse_name(&text)?;
        let (root_ino, display_path) = resolve(volume, &self.path)?;
        let created =
            volume.vfs.create_snapshot(&name, root_ino, &mut progress_reporter(volume, progress));
        let note = created.map_err(|error| match error {
            VfsError::Metadata(MetadataError::Exists) => {
                let text = format!("snapshot `{text}` already exists; choose another name");
                usage(text)
            }
            VfsError::Posix(Errno::ROFS) if root_ino.is_frozen() => {
                usage(format!("{display_path} is already part of a snapshot"))
            }
            VfsError::Metadata(MetadataError::NotADirectory(_)) => {
                let text =
                    format!("{display_path} is not a directory; specify its parent directory");
                usage(text)
            }
            error => vfs_failure(error, &display_path).into(),
        })?;
        record_event(volume, EventKind::SnapshotCreated, &text, &note.path);
        Ok(describe(&name, &note))
    }
}

impl Operation for ListSnapshots {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Snapshots, Error> {
        let all = volume.namespace.snapshots().map_err(failed)?;
        Ok(Snapshots {
            snapshots: all.iter().map(|(name, _, note)| describe(name, note)).collect(),
        })
    }
}

fn find(volume: &Volume, text: &str) -> Result<(Name, Ino, SnapshotNote), Error> {
    let name = parse_name(text)?;
    let all = volume.namespace.snapshots().map_err(failed)?;
    all.into_iter().find(|(known, ..)| *known == name).ok_or_else(|| {
        let text = format!("there is no snapshot `{text}`; `cairn snapshot ls` lists them");
        Error::new(ErrorCode::NotFound, text)
    })
}

impl Operation for ShowSnapshot {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<SnapshotDetails, Error> {
        let (name, root_ino, note) = find(volume, &self.name)?;
        let mut exclusive_bytes = 0;
        each_file(volume, root_ino, &mut |_, root| {
            let record = volume.namespace.content(&root).map_err(failed)?;
            // This is a lower bound: data that only the snapshot references, but more than once, is not
            // counted.
            exclusive_bytes +=
                record.filter(|record| record.refs == 1).map_or(0, |record| record.size);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(SnapshotDetails { snapshot: describe(&name, &note), exclusive_bytes })
    }
}

impl Operation for RemoveSnapshot {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<RemovedSnapshot, Error> {
        let text = self.name.as_str();
        let (name, ..) = find(volume, text)?;
        volume.vfs.remove_snapshot(&name).map_err(|error| match error {
            VfsError::Posix(Errno::BUSY) => {
                let text = format!("snapshot `{text}` has an open file; close it and try again");
                Error::new(ErrorCode::Busy, text)
            }
            error => vfs_failure(error, text).into(),
        })?;
        record_event(volume, EventKind::SnapshotRemoved, text, "");
        Ok(RemovedSnapshot { removed: self.name })
    }
}

impl Operation for RestoreSnapshot {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<RestoredTree, Error> {
        let text = self.name.as_str();
        let (_, root_ino, _) = find(volume, text)?;
        let (names, display_path) = split_path(&self.path)?;
        let source = names.iter().try_fold(root_ino, |at, name| {
            volume.namespace.lookup(at, name).map(|dentry| dentry.ino)
        });
        let source = source
            .map_err(|error| vfs_failure(error.into(), &format!("{display_path} in `{text}`")))?;
        let spool = Spool::new(&volume.dir).map_err(failed)?;
        let (counts, path) = create_atomically(volume, &self.to, spool, |builder, destination| {
            let copied =
                builder.copy_tree(source, destination, &mut progress_reporter(volume, progress));
            copied.map_err(|error| vfs_failure(error, "restore").into())
        })?;
        let TreeCounts { files, directories, bytes } = counts;
        Ok(RestoredTree { path, files, directories, bytes })
    }
}
