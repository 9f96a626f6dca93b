//! `cairn snapshot`: creates, lists, removes and restores snapshots.

use std::ops::ControlFlow;

use rustix::io::Errno;
use serde_json::{Value, json};

use super::backup::transfer::create_atomically;
use super::files::tree::each_file;
use crate::metadata::{EventKind, MetadataError, SnapshotNote, TreeCounts};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::released::snapshots::SnapshotCommand;
use crate::types::{Ino, Name, printable};
use crate::vfs::VfsError;
use crate::volume::lookup::{resolve, split_path, vfs_failure};
use crate::volume::spool::Spool;
use crate::volume::{Volume, record_event};

/// Executes a `cairn snapshot` command.
pub(crate) fn execute(
    volume: &Volume,
    command: &SnapshotCommand,
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    match command {
        SnapshotCommand::Create { name, path } => create(volume, name.as_deref(), path, progress),
        SnapshotCommand::List => {
            let all = volume.namespace.snapshots().map_err(failed)?;
            let all: Vec<Value> =
                all.iter().map(|(name, _, note)| snapshot_json(name, note)).collect();
            Ok(json!({ "snapshots": all }))
        }
        SnapshotCommand::Show { name } => show(volume, name),
        SnapshotCommand::Remove { name } => remove(volume, name),
        SnapshotCommand::Restore { name, path, to } => restore(volume, name, path, to, progress),
    }
}

fn snapshot_json(name: &Name, note: &SnapshotNote) -> Value {
    json!({
        "name": printable(&String::from_utf8_lossy(name.as_bytes())),
        "created": humantime::format_rfc3339_seconds(note.created.to_system()).to_string(),
        "path": note.path, "files": note.files, "directories": note.directories,
        "bytes": note.bytes,
    })
}

fn name_of(text: &str) -> Result<Name, Failure> {
    let name = Name::new(text).ok().filter(|name| !name.as_bytes().starts_with(b"."));
    name.ok_or_else(|| {
        let text = format!(
            "`{}` cannot be the name of a snapshot: it is one name, without `/`, and begins \
             with no dot",
            printable(text)
        );
        Failure::new(ErrorCode::Usage, text)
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

fn create(
    volume: &Volume,
    name: Option<&str>,
    path: &[u8],
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    let now = humantime::format_rfc3339_seconds(volume.clock.now().to_system()).to_string();
    let text = name.map_or_else(|| now.replace(':', "-"), str::to_owned);
    let name = name_of(&text)?;
    let (top, what) = resolve(volume, path)?;
    let made = volume.vfs.create_snapshot(&name, top, &mut progress_reporter(volume, progress));
    let note = made.map_err(|error| match error {
        VfsError::Metadata(MetadataError::Exists) => {
            let text = format!("there is a snapshot `{text}` already: choose another name");
            Failure::new(ErrorCode::Usage, text)
        }
        VfsError::Posix(Errno::ROFS) if top.is_frozen() => {
            Failure::new(ErrorCode::Usage, format!("{what} is a part of a snapshot already"))
        }
        VfsError::Metadata(MetadataError::NotADirectory(_)) => {
            let text = format!("{what} is no directory: name the one that it is in");
            Failure::new(ErrorCode::Usage, text)
        }
        error => vfs_failure(error, &what),
    })?;
    record_event(volume, EventKind::SnapshotCreated, &text, &note.path);
    Ok(snapshot_json(&name, &note))
}

fn find(volume: &Volume, text: &str) -> Result<(Name, Ino, SnapshotNote), Failure> {
    let name = name_of(text)?;
    let all = volume.namespace.snapshots().map_err(failed)?;
    all.into_iter().find(|(known, ..)| *known == name).ok_or_else(|| {
        let text = format!("there is no snapshot `{text}`; `cairn snapshot ls` lists them");
        Failure::new(ErrorCode::NotFound, text)
    })
}

fn show(volume: &Volume, text: &str) -> Result<Value, Failure> {
    let (name, top, note) = find(volume, text)?;
    let mut alone = 0;
    each_file(volume, top, &mut |_, root| {
        let record = volume.namespace.content(&root).map_err(failed)?;
        // This is a lower bound: data that only the snapshot references, but more than once, is not
        // counted.
        alone += record.filter(|record| record.refs == 1).map_or(0, |record| record.size);
        Ok(ControlFlow::Continue(()))
    })?;
    let mut value = snapshot_json(&name, &note);
    value["alone_bytes"] = json!(alone);
    Ok(value)
}

fn remove(volume: &Volume, text: &str) -> Result<Value, Failure> {
    let (name, ..) = find(volume, text)?;
    volume.vfs.remove_snapshot(&name).map_err(|error| match error {
        VfsError::Posix(Errno::BUSY) => {
            let text = format!("a file of the snapshot `{text}` is open: close it, and try again");
            Failure::new(ErrorCode::Busy, text)
        }
        error => vfs_failure(error, text),
    })?;
    record_event(volume, EventKind::SnapshotRemoved, text, "");
    Ok(json!({ "removed": text }))
}

fn restore(
    volume: &Volume,
    text: &str,
    path: &[u8],
    to: &[u8],
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    let (_, top, _) = find(volume, text)?;
    let (inside, what) = split_path(path)?;
    let source = inside
        .iter()
        .try_fold(top, |at, name| volume.namespace.lookup(at, name).map(|dentry| dentry.ino));
    let source =
        source.map_err(|error| vfs_failure(error.into(), &format!("{what} in `{text}`")))?;
    let spool = Spool::new(&volume.dir).map_err(failed)?;
    let (counts, to) = create_atomically(volume, to, spool, |making, place| {
        let copied = making.copy_tree(source, place, &mut progress_reporter(volume, progress));
        copied.map_err(|error| vfs_failure(error, "restore"))
    })?;
    let TreeCounts { files, directories, bytes } = counts;
    Ok(json!({ "path": to, "files": files, "directories": directories, "bytes": bytes }))
}
