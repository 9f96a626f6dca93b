//! Copies the snapshots that only another open volume has into this one.
//!
//! A snapshot can only be taken of the live tree. So each is copied there under a hidden name,
//! frozen with its original path and time, and removed from the live tree again. A pinned restore
//! point cannot be inserted into this volume's sequence of points, and becomes a manual snapshot.

use cairnfs_archive::copy::node::Node;
use cairnfs_archive::copy::saved::Subtree;
use cairnfs_base::types::error::{Result, damaged, failed};
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp, printable_path};
use cairnfs_metadata::EventKind;
use cairnfs_volume::lookup::{split_path, vfs_failure};
use cairnfs_volume::{Volume, record_event};

use crate::backup::interruption::Interruption;
use crate::backup::sink::{Copied, NewEntry, VolumeSink};
use crate::files::staging::StagingName;
use crate::timeline::sources::VolumeData;

/// A manual snapshot, or a pinned restore point.
struct SavedTree {
    /// The directory that lists it.
    folder: Ino,
    name: Name,
    /// The directory that it was taken of.
    path: String,
    created: Timestamp,
}

fn saved_trees(volume: &Volume) -> Result<Vec<SavedTree>> {
    let mut trees = Vec::new();
    for (name, _, note) in volume.namespace.snapshots()? {
        let folder = Ino::SNAPSHOTS;
        trees.push(SavedTree { folder, name, path: note.path, created: note.created });
    }

    for point in volume.namespace.points.list().all.iter().filter(|point| point.is_pinned()) {
        let folder = Ino::RESTORE_POINTS;
        let name = Name::new(point.name()).map_err(failed)?;
        trees.push(SavedTree { folder, name, path: "/".into(), created: point.created });
    }
    Ok(trees)
}

/// Copies each snapshot of `source` that `volume` lacks, and returns the names of the copies. It
/// goes on after a failure, and then reports the first.
pub(super) fn copy_snapshots(
    volume: &Volume,
    source: &Volume,
    interruption: &Interruption,
) -> Result<Vec<String>> {
    let own_trees = saved_trees(volume)?;
    let mut missing = saved_trees(source)?;
    missing.retain(|tree| {
        !own_trees.iter().any(|own| own.created == tree.created && own.path == tree.path)
    });
    missing.sort_by_key(|tree| tree.created);

    let mut copies = Vec::new();
    let mut failed_names = Vec::new();
    let mut first_error = None;
    for tree in &missing {
        let result = copy_snapshot(volume, source, tree, interruption);
        match result {
            Ok(name) => copies.push(name),
            Err(error) => {
                interruption.check("the copy")?;
                failed_names.push(printable_path(tree.name.as_bytes()));
                first_error.get_or_insert(error);
            }
        }
    }

    let Some(error) = first_error else { return Ok(copies) };
    Err(error.after(&format!("cannot copy the snapshots {}", failed_names.join(", "))).with_hint(
        "everything else was copied; run the command again, or give these snapshots up with \
         `--keep mine`",
    ))
}

/// Copies one snapshot, and returns the name of the copy.
fn copy_snapshot(
    volume: &Volume,
    source: &Volume,
    tree: &SavedTree,
    interruption: &Interruption,
) -> Result<String> {
    let name = free_name(volume, tree)?;
    let shown = printable_path(name.as_bytes());
    let failure = |error| vfs_failure(error, &shown);

    let (top, _) = source.vfs.lookup(tree.folder, &tree.name).map_err(failure)?;
    // The cut rebuilds the files that a restore point stores as deltas.
    let cut = source.vfs.cut(top).map_err(failure)?;
    let top = Node::load(&cut.view, top)?;
    let data = VolumeData::of_unmounted(source);
    let original = Subtree { tree: &cut.view, data: &data, top, path: Vec::new() };
    let parent = nearest_parent(volume, &tree.path)?;

    let mut staging = StagingName::new(parent);
    staging.with_hidden_name(volume, |hidden| {
        copy_whole(volume, &original, parent, hidden, interruption)?;
        let copy = volume.namespace.lookup(parent, hidden)?.ino;
        // A later sync of the live tree would not wait for this data.
        volume.vfs.sync_with(copy, &|| {}, &mut |_, _| {}).map_err(failure)?;

        volume.vfs.import_snapshot(&name, copy, &tree.path, tree.created).map_err(failure)?;
        volume.remove_import(parent, hidden)
    })?;
    staging.close(volume)?;

    record_event(volume, EventKind::SnapshotCreated, &shown, &tree.path);
    Ok(shown)
}

/// Copies `original` to `name` in the directory `parent`. Fails unless all of it arrives.
fn copy_whole(
    volume: &Volume,
    original: &Subtree<'_>,
    parent: Ino,
    name: &Name,
    interruption: &Interruption,
) -> Result<()> {
    let mut check = |_: &Copied| interruption.check("the copy");
    let mut sink = VolumeSink::new(volume, interruption, &mut check);
    let making = volume.vfs.begin_making(parent, name);
    sink.copy(
        original,
        &NewEntry { making: &making, parent, name, shown_path: b"" },
        &mut |_, _| Ok(()),
    )?;

    let Copied { damaged: unread, warnings, .. } = sink.copied;
    match unread.first.iter().chain(&warnings.first).next() {
        Some(problem) => Err(damaged(format!("{}: {}", problem.path, problem.reason))),
        None => Ok(()),
    }
}

/// Returns the snapshot's own name if that is free, and otherwise adds a suffix. A restore point
/// always gets one, because a later point of this volume may have the same name.
fn free_name(volume: &Volume, tree: &SavedTree) -> Result<Name> {
    let own_trees = saved_trees(volume)?;
    let mut attempt = u32::from(tree.folder == Ino::RESTORE_POINTS);
    loop {
        let suffix = match attempt {
            0 => String::new(),
            1 => "-theirs".to_owned(),
            _ => format!("-theirs-{attempt}"),
        };
        let name = Name::new([tree.name.as_bytes(), suffix.as_bytes()].concat()).map_err(failed)?;
        if own_trees.iter().all(|own| own.name != name) {
            return Ok(name);
        }
        attempt += 1;
    }
}

/// Returns the deepest directory above `path` that exists. A copy that is made there inherits the
/// policy rules that the original had.
fn nearest_parent(volume: &Volume, path: &str) -> Result<Ino> {
    let (mut names, _) = split_path(path.as_bytes())?;
    names.pop();

    let view = volume.namespace.views.now()?;
    let mut parent = Ino::ROOT;
    for name in names {
        match view.resolve(parent, &[name])? {
            Some(ino) if view.inode(ino)?.kind == FileKind::Directory => {
                parent = ino;
            }
            _ => break,
        }
    }
    Ok(parent)
}
