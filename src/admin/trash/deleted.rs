//! Finds the last path and attributes of deleted files.
//!
//! The trash holds only contents. The current metadata has no name for them, but two kinds of older
//! state may:
//!
//! - The local checkpoints are searched newest first and within fixed limits, so a path may be
//!   incomplete.
//! - The restore points are searched for the contents to which the checkpoints give no complete
//!   path.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use cairnfs_base::types::{Cid, FileKind, Ino, Name, printable_path};
use cairnfs_metadata::checkpoint::{Rows, Table, read_delta_of, read_table};
use cairnfs_metadata::{Change, InodeRecord, MetadataError, Namespace, TreeView};
use cairnfs_volume::Volume;

/// Limits on the search for deleted files: checkpoint files and rows read in each of its two
/// passes, and directories remembered.
const MAX_CHECKPOINT_FILES: usize = 256;
const MAX_CHECKPOINT_ROWS: usize = 2_000_000;
pub(super) const MAX_DIRECTORIES: usize = 100_000;
/// Bounds the walk to the root, because entries from different checkpoints can form a cycle.
const MAX_DEPTH: usize = 2048;

/// The last known state of a file that had some content.
pub(super) struct DeletedFile {
    pub names: Vec<Name>,
    /// The names start at the root. Otherwise the first ones are unknown.
    pub is_rooted: bool,
    pub inode: InodeRecord,
}

impl DeletedFile {
    /// Returns the path, which starts with `...` if its first names are unknown.
    pub fn path(&self) -> Vec<u8> {
        let start: &[u8] = if self.is_rooted { b"" } else { b"..." };
        let parts: Vec<&[u8]> =
            std::iter::once(start).chain(self.names.iter().map(Name::as_bytes)).collect();
        parts.join(&b'/')
    }

    pub fn printable_path(&self) -> String {
        printable_path(&self.path())
    }
}

/// Records of deleted files, by root CID.
pub(super) struct DeletedFiles {
    pub files: HashMap<Cid, DeletedFile>,
    /// The time of deletion, in seconds since the Unix epoch.
    pub times: HashMap<Cid, i64>,
}

/// Searches for the files that had `roots` as their content.
///
/// The metadata keeps no names of deleted files, and replaces the time of deletion when the local
/// copy is collected. The checkpoints keep both until a new base replaces them. Restore points keep
/// the names for longer.
pub(super) fn find_deleted(
    volume: &Volume,
    roots: &HashSet<Cid>,
) -> Result<DeletedFiles, MetadataError> {
    let mut deleted = search_checkpoints(&volume.dir.join("checkpoints"), roots);
    let lacks_full_path = |root: &Cid| {
        roots.contains(root) && deleted.files.get(root).is_none_or(|file| !file.is_rooted)
    };
    let from_points = search_restore_points(&volume.namespace, &lacks_full_path)?;
    deleted.files.extend(from_points);
    Ok(deleted)
}

/// A file as an older state has it.
struct FormerFile {
    root: Cid,
    ino: Ino,
    inode: InodeRecord,
}

/// A file in the restore point with the number `point`.
struct FileAtPoint {
    point: u64,
    file: FormerFile,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DirectoryAtPoint {
    point: u64,
    directory: Ino,
}

/// The last known directory entry of an inode.
pub(super) struct FormerEntry {
    pub parent: Ino,
    pub name: Name,
}

/// The known part of a path.
pub(super) struct PartialPath {
    pub names: Vec<Name>,
    /// The names start at the root.
    pub is_rooted: bool,
}

/// Finds each wanted content in the newest restore point that has it.
fn search_restore_points(
    namespace: &Namespace,
    is_wanted: &dyn Fn(&Cid) -> bool,
) -> Result<HashMap<Cid, DeletedFile>, MetadataError> {
    let mut newest: HashMap<Cid, FileAtPoint> = HashMap::new();
    namespace.versions.each_file_version::<MetadataError>(&mut |version| {
        let root = version.root;
        let point = version.newest.number;
        if is_wanted(&root) && newest.get(&root).is_none_or(|other| other.point < point) {
            let file = FormerFile { root, ino: version.ino, inode: version.inode };
            newest.insert(root, FileAtPoint { point, file });
        }
        Ok(())
    })?;

    // Grouped by point and directory, so that each directory is listed once.
    let mut directories: BTreeMap<DirectoryAtPoint, HashMap<Ino, FormerFile>> = BTreeMap::new();
    for FileAtPoint { point, file } in newest.into_values() {
        let key = DirectoryAtPoint { point, directory: file.inode.parent };
        directories.entry(key).or_default().insert(file.ino, file);
    }

    let mut deleted_files = HashMap::new();
    for (DirectoryAtPoint { point, directory }, mut files) in directories {
        let view = match namespace.views.at(point) {
            Err(MetadataError::NotFound) => continue,
            view => view?,
        };

        // A file that was unlinked but still open may have outlived its directory.
        files.retain(|_, file| file.inode.nlink > 0);
        let parents = if files.is_empty() { None } else { view.path_of(directory)? };
        let Some(parents) = parents else { continue };
        view.each_entry(directory, &mut |name, ino| {
            if let Some(FormerFile { root, inode, .. }) = files.remove(&ino) {
                let names = parents.iter().chain([name]).cloned().collect();
                deleted_files.insert(root, DeletedFile { names, is_rooted: true, inode });
            }
            if files.is_empty() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
    }

    Ok(deleted_files)
}

/// Finds the last inode and the time of deletion of each of `roots` in the checkpoints in `dir`.
fn search_checkpoints(dir: &Path, roots: &HashSet<Cid>) -> DeletedFiles {
    let checkpoints = checkpoints_newest_first(dir);
    let mut remaining_roots = roots.clone();
    let mut inodes = Vec::new();
    let mut times = HashMap::new();
    let mut rows = rows_with(&checkpoints, Table::Inodes, vec![Table::Inodes, Table::Contents]);
    while !remaining_roots.is_empty()
        && let Some(row) = rows.next()
    {
        match row {
            Change::Inode(ino, Some(inode)) => {
                if let Some(root) = inode.content
                    && remaining_roots.remove(&root)
                {
                    inodes.push(FormerFile { root, ino, inode });
                }
            }
            // Rows come newest first, and overwrite each other here until the file's inode is
            // found. So the time that remains is from the first row after the deletion.
            Change::Content(root, Some(record))
                if record.refs == 0 && remaining_roots.contains(&root) =>
            {
                times.insert(root, record.accessed_s);
            }
            _ => {}
        }
    }

    DeletedFiles { files: resolve_paths(&checkpoints, inodes), times }
}

/// Returns the path that each inode has in the newest of `checkpoints` that knows it.
fn resolve_paths(checkpoints: &[PathBuf], inodes: Vec<FormerFile>) -> HashMap<Cid, DeletedFile> {
    if inodes.is_empty() {
        return HashMap::new();
    }

    let file_inos: HashSet<Ino> = inodes.iter().map(|file| file.ino).collect();
    let mut entries: HashMap<Ino, FormerEntry> = HashMap::new();
    for row in rows_of(checkpoints, Table::Dentries) {
        if let Change::Dentry(parent, name, Some(entry)) = row
            && (file_inos.contains(&entry.ino)
                || (entry.kind == FileKind::Directory && entries.len() < MAX_DIRECTORIES))
        {
            entries.entry(entry.ino).or_insert(FormerEntry { parent, name });
        }
    }

    let mut deleted_files = HashMap::new();
    for FormerFile { root, ino, inode } in inodes {
        let PartialPath { names, is_rooted } = path_of(&entries, ino);
        if !names.is_empty() {
            deleted_files.insert(root, DeletedFile { names, is_rooted, inode });
        }
    }
    deleted_files
}

/// Returns the last known entry of each directory in `checkpoints`.
fn directory_entries(checkpoints: &[PathBuf]) -> HashMap<Ino, FormerEntry> {
    let mut directories = HashMap::new();
    for row in rows_of(checkpoints, Table::Dentries) {
        if let Change::Dentry(parent, name, Some(entry)) = row
            && entry.kind == FileKind::Directory
            && directories.len() < MAX_DIRECTORIES
        {
            directories.entry(entry.ino).or_insert(FormerEntry { parent, name });
        }
    }
    directories
}

/// Returns the deleted inodes of every kind that the checkpoints last saw at or below `top`, and
/// the deleted directories above it, by their whole paths. Stops after more than `limit` paths.
pub(super) fn deleted_along(
    volume: &Volume,
    top: &[Name],
    limit: usize,
) -> Result<BTreeMap<Vec<Name>, InodeRecord>, MetadataError> {
    let checkpoints = checkpoints_newest_first(&volume.dir.join("checkpoints"));
    let directories = directory_entries(&checkpoints);

    // Rows come newest first, so each inode gets its last name, and each path its last inode.
    let mut visited = HashSet::new();
    let mut inodes = BTreeMap::new();
    for row in rows_of(&checkpoints, Table::Dentries) {
        let Change::Dentry(parent, name, Some(entry)) = row else { continue };
        if !visited.insert(entry.ino) {
            continue;
        }

        let PartialPath { mut names, is_rooted } = path_of(&directories, parent);
        names.push(name);
        // Keep the paths that lead to `top`, and those that continue below it.
        let diverges_from_top = names.iter().zip(top).any(|(name, top_name)| name != top_name);
        if !is_rooted || diverges_from_top {
            continue;
        }

        if volume.namespace.tree.linked_inode(entry.ino)?.is_none() {
            inodes.entry(names).or_insert(entry.ino);
        }

        if inodes.len() > limit {
            break;
        }
    }

    let mut paths: HashMap<_, _> = inodes.into_iter().map(|(names, ino)| (ino, names)).collect();
    let mut deleted = BTreeMap::new();
    for row in rows_of(&checkpoints, Table::Inodes) {
        let Change::Inode(ino, Some(inode)) = row else { continue };
        // Removing the path makes the loop ignore the older rows of this inode.
        let Some(names) = paths.remove(&ino) else { continue };

        // A checkpoint shows a file as empty until its first commit, so skip empty files.
        if inode.kind != FileKind::File || inode.size > 0 {
            deleted.insert(names, inode);
        }
    }
    Ok(deleted)
}

/// Returns the inodes at or below `top` in the restore point `point` that have been deleted since,
/// with their whole paths. Stops after more than `limit` paths.
pub(super) fn deleted_since(
    volume: &Volume,
    point: &TreeView<'_>,
    top: &[Name],
    limit: usize,
) -> Result<Vec<(Vec<Name>, InodeRecord)>, MetadataError> {
    let mut deleted = Vec::new();
    let mut unvisited =
        Vec::from_iter(point.resolve(Ino::ROOT, top)?.map(|ino| (top.to_vec(), ino)));
    while deleted.len() <= limit
        && let Some((names, ino)) = unvisited.pop()
    {
        let inode = point.inode(ino)?;
        if inode.kind == FileKind::Directory {
            point.each_entry(ino, &mut |name, child| {
                unvisited.push((names.iter().chain([name]).cloned().collect(), child));
                ControlFlow::Continue(())
            })?;
        }

        if volume.namespace.tree.linked_inode(ino)?.is_none() {
            deleted.push((names, inode));
        }
    }

    Ok(deleted)
}

/// Follows `entries` from `ino` toward the root, as far as they reach.
pub(super) fn path_of(entries: &HashMap<Ino, FormerEntry>, mut ino: Ino) -> PartialPath {
    let mut names = Vec::new();
    while names.len() < MAX_DEPTH
        && let Some(FormerEntry { parent, name }) = entries.get(&ino)
    {
        names.push(name.clone());
        ino = *parent;
    }
    names.reverse();
    PartialPath { names, is_rooted: ino == Ino::ROOT }
}

/// Lists the newest checkpoints in `dir`. A base is a directory, and a delta is a single file.
pub(super) fn checkpoints_newest_first(dir: &Path) -> Vec<PathBuf> {
    let with_sequence = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let delta = || name.strip_prefix("delta-")?.strip_suffix(".parquet");
        let sequence: u64 = name.strip_prefix("base-").or_else(delta)?.parse().ok()?;
        Some((sequence, entry.path()))
    };
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut files: Vec<(u64, PathBuf)> = entries.filter_map(with_sequence).collect();
    files.sort_unstable();
    files.into_iter().rev().take(MAX_CHECKPOINT_FILES).map(|(_, path)| path).collect()
}

/// Returns the rows of `checkpoints` that belong to `table`.
pub(super) fn rows_of(checkpoints: &[PathBuf], table: Table) -> impl Iterator<Item = Change> {
    rows_with(checkpoints, table, vec![table])
}

/// Returns the rows of `table` in the bases, and those of `delta_tables` in the deltas. The
/// checkpointer deletes old files at any time, so an unreadable one is skipped.
fn rows_with(
    checkpoints: &[PathBuf],
    table: Table,
    delta_tables: Vec<Table>,
) -> impl Iterator<Item = Change> {
    let open = move |path: &PathBuf| {
        let rows = if path.is_dir() {
            read_table(path, table)
        } else {
            read_delta_of(path, &delta_tables)
                .map(|rows| Box::new(rows.into_iter().map(Ok)) as Rows)
        };
        rows.inspect_err(|error| tracing::debug!(%error, "cannot search a checkpoint for paths"))
            .ok()
    };

    checkpoints
        .iter()
        .filter_map(open)
        .flat_map(|rows| rows.map_while(Result::ok))
        .take(MAX_CHECKPOINT_ROWS)
}
