//! Adopts a folder into a volume that has files already.
//!
//! A volume *leaves* a folder when `cairn leave` moves its files there. If the volume has left this
//! folder and has not changed since, its files are *superseded*: they are only an older state of
//! the folder. The folder then replaces them, and a snapshot keeps them. Otherwise the two are
//! merged.

use std::ffi::OsStr;
use std::fs;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::{failpoint, if_exists, replace_file};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp, printable};
use cairnfs_metadata::{Checks, Departure};
use cairnfs_volume::Volume;
use cairnfs_volume::mountpoint::transition::Transition;
use xxhash_rust::xxh3::xxh3_64;

use super::folder::{Folder, if_present};
use super::ledger::Ledger;
use super::originals::volume_name;
use super::report::{Findings, cannot};

/// A file in the volume directory that marks a replacement in progress. It exists from the snapshot
/// until the folder's directories are listed.
const REPLACING_MARKER: &str = "replacing";
const PAGE_ENTRIES: usize = 1024;

fn nanoseconds(time: Timestamp) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(0)
}

/// Returns the latest ctime in the volume. Every change of a name, a file or an attribute sets one.
fn last_change_ns(volume: &Volume) -> Result<u64> {
    let mut last = volume.namespace.inode(Ino::ROOT)?.ctime;
    let walked = volume.namespace.each_name(Ino::ROOT, &mut |_, _, entry| {
        last = last.max(volume.namespace.inode(entry.ino)?.ctime);
        Ok(ControlFlow::Continue(()))
    });
    walked?;
    Ok(nanoseconds(last))
}

/// Identifies a directory by its inode number and its birth time.
fn folder_hash(folder: &Path) -> Result<u64> {
    let found = fs::metadata(folder).map_err(cannot("examine", folder))?;
    let created = found.created().map_or(0, |time| nanoseconds(Timestamp::from_system(time)));
    Ok(xxh3_64([found.ino(), created].map(u64::to_le_bytes).as_flattened()))
}

/// Identifies the copy of the volume that writes. A recovered volume has another identity.
fn writer_hash(volume: &Volume) -> u64 {
    xxh3_64(volume.identity.writer.to_string().as_bytes())
}

/// Records that the volume, as it is now, is about to leave `folder`. The record is a part of the
/// metadata, so a recovered volume has it too.
pub(super) fn record_departure(volume: &Volume, folder: &Path) -> Result<()> {
    let record = Departure {
        folder: folder_hash(folder)?,
        last_change_ns: last_change_ns(volume)?,
        writer: writer_hash(volume),
    };
    volume.namespace.facts.note_departure(Some(record)).map_err(failed)
}

/// Returns whether the volume has left `folder`, and has not changed since.
fn is_superseded(volume: &Volume, folder: &Path) -> Result<bool> {
    let local_leave_time = Transition::time_of_leave(&volume.dir);
    let left_at_ns = if let Some(record) = volume.namespace.facts.departure()? {
        // The record is written before `cairn leave` moves any file, so it does not show that the
        // leave finished. The machine that left has its own note of that. A recovered volume has
        // none, and takes files in the folder as the evidence: a leave that never began put none
        // there, and an unfinished one is refused before this point.
        let is_recovered = record.writer != writer_hash(volume);
        let has_files = fs::read_dir(folder).map_err(cannot("list", folder))?.next().is_some();
        let has_finished = local_leave_time.is_some() || (is_recovered && has_files);
        if !has_finished || record.folder != folder_hash(folder)? {
            return Ok(false);
        }
        record.last_change_ns
    } else {
        // Older releases wrote no record. Use the time of the leave instead.
        let Some(time) = local_leave_time else { return Ok(false) };
        nanoseconds(Timestamp::from_system(time))
    };

    Ok(last_change_ns(volume)? <= left_at_ns)
}

/// An entry of the volume that the folder either lacks or conflicts with. A directory that both
/// sides have is not a difference.
struct Difference<'d> {
    parent: Ino,
    name: &'d Name,
    /// The path relative to the top of the folder.
    path: PathBuf,
    is_directory: bool,
    /// Whether the folder has an entry at that path too.
    is_in_folder: bool,
}

/// Walks the volume's tree beside the folder's, and calls `visit` with each [`Difference`].
fn for_each_difference(
    volume: &Volume,
    folder: &Folder,
    mut visit: impl FnMut(Difference<'_>) -> Result<()>,
) -> Result<()> {
    let mut directories = vec![(Ino::ROOT, PathBuf::new())];
    while let Some((parent, directory)) = directories.pop() {
        let display_path = folder.path.join(&directory);
        let plain = folder.directory(&directory).map_err(cannot("open", &display_path))?;
        let mut after = 0;
        loop {
            let page = volume.namespace.read_directory(parent, after, PAGE_ENTRIES)?;
            for (name, entry) in &page.entries {
                after = entry.cookie;
                let plain_name = OsStr::from_bytes(name.as_bytes());
                let found = if_present(plain.entry(plain_name).symlink_metadata());
                let found = found.map_err(cannot("examine", &display_path.join(plain_name)))?;

                let path = directory.join(plain_name);
                let is_directory = entry.kind == FileKind::Directory;
                if is_directory && found.as_ref().is_some_and(fs::Metadata::is_dir) {
                    directories.push((entry.ino, path));
                } else {
                    let is_in_folder = found.is_some();
                    visit(Difference { parent, name, path, is_directory, is_in_folder })?;
                }
            }

            if page.last {
                break;
            }
        }
    }

    Ok(())
}

/// The differences between a folder and the volume that is about to adopt it.
#[derive(Default)]
pub struct Overlap {
    /// Whether the folder replaces the volume's files. Otherwise the two are merged.
    pub folder_wins: bool,
    /// Names that only the volume has.
    pub missing: Findings,
    /// Names that both have.
    pub common: Findings,
}

impl Overlap {
    /// Compares the names in the volume with those in `folder`, without changing either.
    pub fn compare(volume: &Volume, folder: &Path) -> Result<Self> {
        let opened = Folder::open(folder).map_err(cannot("open", folder))?;
        let mut overlap = Self { folder_wins: is_superseded(volume, folder)?, ..Self::default() };

        for_each_difference(volume, &opened, |entry| {
            let findings =
                if entry.is_in_folder { &mut overlap.common } else { &mut overlap.missing };
            let slash = if entry.is_directory { "/" } else { "" };
            findings.add(printable(&format!("{}{slash}", entry.path.display())));
            Ok(())
        })?;
        Ok(overlap)
    }
}

/// Takes a snapshot of the whole volume, and returns its name.
pub(super) fn take_snapshot(volume: &Volume) -> Result<String> {
    let now = volume.clock.now();
    let name =
        format!("adopt-{}", humantime::format_rfc3339_millis(now.to_system())).replace(':', "");
    let snapshot = volume_name(name.as_ref())?;
    volume.vfs.create_snapshot(&snapshot, Ino::ROOT, &mut |_| Ok(()))?;
    Ok(name)
}

/// Removes the volume's files if the folder replaces them, and returns whether it does. Directories
/// that the folder has stay, with their policies and quotas. This may be repeated until
/// [`end_replacement`].
///
/// Unchanged files are copied again too. Comparing them would download them, and the backends still
/// have their blocks, so nothing is uploaded.
pub(super) fn clear_superseded_files(volume: &Volume, folder: &Folder) -> Result<bool> {
    let marker = volume.dir.join(REPLACING_MARKER);
    if !marker.exists() && is_superseded(volume, &folder.path)? {
        take_snapshot(volume)?;
        replace_file(&marker, b"", 0o644).map_err(cannot("write", &marker))?;
    }

    let is_replacing = marker.exists();
    if is_replacing {
        Ledger::delete(&volume.dir)?;
        for_each_difference(volume, folder, |entry| {
            volume.remove_tree(entry.parent, entry.name, Checks::All)
        })?;
        failpoint::reach("readopt.cleared");
    }

    // Forget that the volume has left the folder. The choice between replacing and merging then
    // holds for the rest of this adoption, whose own changes must not reverse it.
    Transition::forget_leave(&volume.dir)?;
    volume.namespace.facts.note_departure(None)?;
    volume.vfs.commit_all()?;
    Ok(is_replacing)
}

/// Ends the replacement. From now on, the volume's files are the folder's.
pub(super) fn end_replacement(volume: &Volume) -> Result<()> {
    let marker = volume.dir.join(REPLACING_MARKER);
    let removed = if_exists(fs::remove_file(&marker)).map_err(cannot("remove", &marker))?;
    if removed.is_some() {
        fs::File::open(&volume.dir)
            .and_then(|dir| dir.sync_all())
            .map_err(cannot("sync", &volume.dir))?;
    }
    Ok(())
}
