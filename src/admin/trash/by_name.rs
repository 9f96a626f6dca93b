//! Finds the contents that the local checkpoints know of the files with a given path or name.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::checkpoint::{RowKeys, Table, find_rows};
use cairnfs_metadata::{Change, InodeRecord};
use cairnfs_volume::Volume;

use super::deleted::{
    FormerEntry, MAX_DIRECTORIES, PartialPath, checkpoints_newest_first, path_of, rows_of,
};

/// The most files, and the most contents, that one search returns.
const MAX_RESULTS: usize = 100_000;

/// A file with one of the contents that it has had.
pub(super) struct FormerVersion {
    pub ino: Ino,
    /// The file's last known path.
    pub names: Vec<Name>,
    pub inode: InodeRecord,
}

fn checkpoints_of(volume: &Volume) -> Vec<PathBuf> {
    checkpoints_newest_first(&volume.dir.join("checkpoints"))
}

/// Returns the rows of `table` with one of `keys`, newest first. The checkpointer deletes old files
/// at any time, so an unreadable one is skipped.
fn rows_where(
    checkpoints: &[PathBuf],
    table: Table,
    keys: RowKeys,
) -> impl Iterator<Item = Change> {
    let is_empty = matches!(&keys, RowKeys::Inodes(inodes) if inodes.is_empty());
    checkpoints.iter().filter(move |_| !is_empty).flat_map(move |path| {
        let rows = find_rows(path, table, &keys);
        rows.inspect_err(|error| tracing::debug!(%error, "cannot search a checkpoint"))
            .unwrap_or_default()
    })
}

/// Returns the newest row for each content that the files at `paths` have had.
fn versions_of(checkpoints: &[PathBuf], paths: &HashMap<Ino, Vec<Name>>) -> Vec<FormerVersion> {
    let keys = RowKeys::Inodes(paths.keys().map(|ino| ino.0).collect());
    let mut seen = HashSet::new();
    let versions = rows_where(checkpoints, Table::Inodes, keys).filter_map(|row| {
        let Change::Inode(ino, Some(inode)) = row else { return None };
        let names = paths.get(&ino)?;
        seen.insert((names, inode.content)).then(|| FormerVersion {
            ino,
            names: names.clone(),
            inode,
        })
    });
    versions.take(MAX_RESULTS).collect()
}

/// Returns the versions of the files whose last known path is `names`.
pub(super) fn versions_at(volume: &Volume, names: &[Name]) -> Vec<FormerVersion> {
    let checkpoints = checkpoints_of(volume);
    let keys = RowKeys::Names(names.iter().map(|name| name.as_bytes().to_vec()).collect());
    let mut entries: HashMap<(Ino, Name), HashSet<Ino>> = HashMap::new();
    for row in rows_where(&checkpoints, Table::Dentries, keys) {
        if let Change::Dentry(parent, name, Some(entry)) = row {
            entries.entry((parent, name)).or_default().insert(entry.ino);
        }
    }

    // Each name of the path may have stood for several inodes over time.
    let mut directories = HashSet::new();
    let mut files = HashSet::from([Ino::ROOT]);
    for name in names {
        directories = files;
        let found =
            directories.iter().filter_map(|directory| entries.get(&(*directory, name.clone())));
        files = found.flatten().copied().collect();
    }

    // A file that was renamed afterwards has its later contents under another path.
    let keys = RowKeys::Inodes(files.iter().map(|ino| ino.0).collect());
    let mut paths = HashMap::new();
    let mut rows = rows_where(&checkpoints, Table::Dentries, keys);
    while !files.is_empty()
        && let Some(row) = rows.next()
    {
        if let Change::Dentry(parent, name, Some(entry)) = row
            && files.remove(&entry.ino)
            && directories.contains(&parent)
            && names.last() == Some(&name)
        {
            paths.insert(entry.ino, names.to_vec());
        }
    }
    versions_of(&checkpoints, &paths)
}

/// Returns the versions of the files whose last known name `is_wanted`.
pub(super) fn versions_named(
    volume: &Volume,
    is_wanted: &dyn Fn(&Name) -> bool,
) -> Vec<FormerVersion> {
    let checkpoints = checkpoints_of(volume);

    // Rows come newest first, so each inode gets its last name.
    let mut visited = HashSet::new();
    let mut entries = HashMap::new();
    let mut files = Vec::new();
    for row in rows_of(&checkpoints, Table::Dentries) {
        let Change::Dentry(parent, name, Some(entry)) = row else { continue };
        if !visited.insert(entry.ino) {
            continue;
        }

        if entry.kind == FileKind::File && files.len() < MAX_RESULTS && is_wanted(&name) {
            files.push(entry.ino);
        } else if entry.kind != FileKind::Directory
            || entries.len() - files.len() >= MAX_DIRECTORIES
        {
            continue;
        }
        entries.insert(entry.ino, FormerEntry { parent, name });
    }

    let rooted_path = |ino| {
        let PartialPath { names, is_rooted } = path_of(&entries, ino);
        is_rooted.then_some((ino, names))
    };
    versions_of(&checkpoints, &files.into_iter().filter_map(rooted_path).collect())
}
