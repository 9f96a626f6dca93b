//! Adds file paths next to the CIDs in events, alarms and the trash.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use crate::metadata::checkpoint::{Rows, Table, read_delta, read_table};
use crate::metadata::{Change, EventRecord, PathFinder};
use crate::replication::{Alarm, AlarmKind};
use crate::types::{Cid, FileKind, Ino, Name, printable, printable_path};

/// Number of example paths in an alarm that concerns many files.
const EXAMPLES: usize = 3;
/// Limits on the search for deleted files: checkpoint files and rows read in each of its two
/// passes, and directories remembered.
const MAX_CHECKPOINT_FILES: usize = 256;
const MAX_CHECKPOINT_ROWS: usize = 2_000_000;
const MAX_DIRECTORIES: usize = 100_000;
/// Bounds the walk to the root, because entries from different checkpoints can form a cycle.
const MAX_DEPTH: usize = 2048;

/// Makes text safe for a terminal without escaping the printable paths in it a second time.
pub(crate) fn printable_once(text: &str) -> String {
    text.split('\\').map(printable).collect::<Vec<_>>().join("\\")
}

/// Returns the CIDs that `text` mentions.
pub(crate) fn cids_in(text: &str) -> impl Iterator<Item = Cid> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    words.filter(|word| word.len() >= 46).filter_map(|word| word.parse().ok())
}

/// Returns the paths of `roots`. A message is still useful without paths, so a failed lookup is
/// only logged.
fn find(finder: &PathFinder, roots: impl IntoIterator<Item = Cid>) -> HashMap<Cid, String> {
    finder.paths(roots).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot find the paths of files");
        HashMap::new()
    })
}

/// Rewrites each event's detail to name the files that it is about.
pub(crate) fn name_in_events(finder: &PathFinder, events: &mut [&mut EventRecord]) {
    let mentioned = events.iter().flat_map(|e| cids_in(&e.subject).chain(cids_in(&e.detail)));
    let paths = find(finder, mentioned);
    for event in events {
        let listed: Vec<Cid> = cids_in(&event.detail).collect();
        let named = |cid: &Cid| paths.get(cid).map(|path| (cid.to_string(), path));
        for (cid, path) in listed.iter().filter_map(named) {
            event.detail = event.detail.replacen(&cid, &format!("{path} ({cid})"), 1);
        }
        let subject = cids_in(&event.subject).next().filter(|cid| !listed.contains(cid));
        if let Some(path) = subject.and_then(|cid| paths.get(&cid)) {
            let colon = if event.detail.is_empty() { "" } else { ": " };
            event.detail = format!("{path}{colon}{}", event.detail);
        }
    }
}

/// Rewrites each alarm's detail to name files. Returns the paths for each alarm.
pub(crate) fn name_in_alarms(finder: &PathFinder, alarms: &mut [Alarm]) -> Vec<Vec<String>> {
    let is_about_many = |alarm: &Alarm| {
        matches!(
            (alarm.kind, alarm.subject.as_str()),
            (AlarmKind::BelowMin, "volume") | (AlarmKind::Corrupt, "unreadable_files")
        )
    };
    let roots_of = |alarm: &Alarm| {
        if !is_about_many(alarm) {
            return cids_in(&alarm.subject).collect();
        }
        finder.riskiest(EXAMPLES).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot list the files at risk");
            Vec::new()
        })
    };
    let roots: Vec<Vec<Cid>> = alarms.iter().map(roots_of).collect();
    let paths = find(finder, roots.iter().flatten().copied());
    let name = |(alarm, roots): (&mut Alarm, Vec<Cid>)| {
        let named: Vec<String> = roots.iter().filter_map(|root| paths.get(root).cloned()).collect();
        if !named.is_empty() {
            let (detail, files) = (&alarm.detail, named.join(", "));
            alarm.detail = if is_about_many(alarm) {
                format!("{detail} (most at risk: {files})")
            } else {
                format!("{files}: {detail}")
            };
        }
        named
    };
    alarms.iter_mut().zip(roots).map(name).collect()
}

/// Records of deleted files in the local checkpoints, by root CID.
#[derive(Default)]
pub(crate) struct DeletedFiles {
    /// The last known path, in printable form.
    pub paths: HashMap<Cid, String>,
    /// The time of deletion, in seconds since the Unix epoch.
    pub times: HashMap<Cid, i64>,
}

/// Searches the checkpoints in `dir` for the files that had `roots` as their content.
///
/// The metadata keeps no names of deleted files, and replaces the time of deletion when the local
/// copy is collected. The checkpoints keep both until a new base replaces them.
pub(crate) fn find_deleted(dir: &Path, roots: &HashSet<Cid>) -> DeletedFiles {
    let files = checkpoints_newest_first(dir);
    let (mut wanted, mut inodes, mut times) = (roots.clone(), Vec::new(), HashMap::new());
    let mut rows = rows_of(&files, Table::Inodes);
    while !wanted.is_empty()
        && let Some(row) = rows.next()
    {
        match row {
            Change::Inode(ino, Some(inode)) => {
                inodes.extend(
                    inode.content.filter(|root| wanted.remove(root)).map(|root| (root, ino)),
                );
            }
            // Rows come newest first, so this ends at the first one after the deletion.
            Change::Content(root, Some(record)) if record.refs == 0 && wanted.contains(&root) => {
                times.insert(root, record.accessed_s);
            }
            _ => {}
        }
    }
    DeletedFiles { paths: paths_of(&files, inodes), times }
}

/// Returns the path that each inode has in the newest of `files` that knows it.
fn paths_of(files: &[PathBuf], inodes: Vec<(Cid, Ino)>) -> HashMap<Cid, String> {
    if inodes.is_empty() {
        return HashMap::new();
    }
    let is_wanted: HashSet<Ino> = inodes.iter().map(|(_, ino)| *ino).collect();
    let mut entries: HashMap<Ino, (Ino, Name)> = HashMap::new();
    for row in rows_of(files, Table::Dentries) {
        if let Change::Dentry(parent, name, Some(entry)) = row
            && (is_wanted.contains(&entry.ino)
                || (entry.kind == FileKind::Directory && entries.len() < MAX_DIRECTORIES))
        {
            entries.entry(entry.ino).or_insert((parent, name));
        }
    }
    let path_of = |mut ino: Ino| {
        let mut names: Vec<&[u8]> = Vec::new();
        while let Some((parent, name)) = entries.get(&ino).filter(|_| names.len() < MAX_DEPTH) {
            names.push(name.as_bytes());
            ino = *parent;
        }
        if names.is_empty() {
            return None;
        }
        names.push(if ino == Ino::ROOT { b"" } else { b"..." });
        names.reverse();
        Some(printable_path(&names.join(&b'/')))
    };
    inodes.into_iter().filter_map(|(root, ino)| Some((root, path_of(ino)?))).collect()
}

/// Lists the directories of the bases and the files of the deltas.
fn checkpoints_newest_first(dir: &Path) -> Vec<PathBuf> {
    let numbered = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let delta = || name.strip_prefix("delta-")?.strip_suffix(".parquet");
        let sequence: u64 = name.strip_prefix("base-").or_else(delta)?.parse().ok()?;
        Some((sequence, entry.path()))
    };
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut files: Vec<(u64, PathBuf)> = entries.filter_map(numbered).collect();
    files.sort_unstable();
    files.into_iter().rev().take(MAX_CHECKPOINT_FILES).map(|(_, path)| path).collect()
}

/// Returns the rows of `files` that may belong to `table`. The checkpointer deletes old files at
/// any time, so an unreadable one is skipped.
fn rows_of(files: &[PathBuf], table: Table) -> impl Iterator<Item = Change> {
    let open = move |path: &PathBuf| {
        let rows = if path.is_dir() {
            read_table(path, table)
        } else {
            read_delta(path).map(|rows| Box::new(rows.into_iter().map(Ok)) as Rows)
        };
        rows.inspect_err(|error| tracing::debug!(%error, "cannot search a checkpoint for paths"))
            .ok()
    };
    files
        .iter()
        .filter_map(open)
        .flat_map(|rows| rows.map_while(Result::ok))
        .take(MAX_CHECKPOINT_ROWS)
}
