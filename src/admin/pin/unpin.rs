//! `cairn pin unpin`: reduces files to a single replica by setting their policy.
//!
//! A pin exists as long as a file has its content, so unpinning never removes it. The command sets
//! [`UNPINNED_POLICY`] on paths instead, and the replicator then releases the surplus replicas. A
//! CID stands for all files that have it.

use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;

use cairnfs_base::types::error::{Error, Result, busy, usage};
use cairnfs_base::types::{Cid, Ino};
use cairnfs_metadata::{ContentRecord, EventKind};
use cairnfs_volume::lookup::resolve;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::pins::{PinsUnpinned, Unpin, UnpinnedPath, What};
use cairnfs_volume::{Volume, record_event};

use super::format::display_path;
use super::select::{content_of, each_content, find_pin};
use super::unpin_preview::UnpinEffect;
use crate::files::tree::each_file_of_all;
use crate::operation::{Context, Operation, Registered, register};
use crate::policy::rules;

pub(crate) const OPERATIONS: &[Registered] = &[register::<Unpin>()];

/// The policy of an unpinned path: one verified replica.
const UNPINNED_POLICY: &str = "min=1,target=1,max=1,tiers=";
/// Maximum number of files selected by CID. Each one gets its own policy.
const MAX_FILES: usize = 1000;
/// Maximum number of paths named in an error.
const MAX_LISTED_PATHS: usize = 4;
/// Number of files between progress reports.
const PROGRESS_EVERY: u64 = 4096;

impl Operation for Unpin {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<PinsUnpinned> {
        unpin(volume, &self, progress)
    }
}

/// Unpins the given paths and, with `files`, all files that have the given CIDs. All arguments are
/// validated before anything changes.
fn unpin(volume: &Volume, request: &Unpin, progress: Progress<'_>) -> Result<PinsUnpinned> {
    let &Unpin { of: ref selectors, files: unpins_all_files, dry_run } = request;
    let Selection { roots, inodes: mut selected_inodes } = resolve_selectors(volume, selectors)?;
    // Without `--files`, a CID is refused, and its files are found only to name them in the error.
    let limit = if unpins_all_files { MAX_FILES + 1 } else { MAX_LISTED_PATHS };
    let mut files_by_root = find_files(volume, &roots, limit, progress)?;
    if !unpins_all_files && let Some(root) = roots.first() {
        return Err(still_referenced_error(volume, root, &files_by_root)?);
    }
    if files_by_root.values().map(Vec::len).sum::<usize>() > MAX_FILES {
        return Err(usage(format!(
            "more than {MAX_FILES} files use these pins, and each would need its own policy; \
             unpin their directories instead (`cairn pin unpin PATH`)"
        )));
    }

    exclude_snapshot_files(&mut files_by_root)?;

    let located_files = locate_files(volume, &roots, &files_by_root)?;

    selected_inodes.extend(files_by_root.values().flatten());
    volume.vfs.commit_all()?;
    let effect = UnpinEffect::predict(volume, &selected_inodes, UNPINNED_POLICY, progress)?;
    let mut unpinned = Vec::new();
    for selector in selectors {
        let What::Path(path) = selector else { continue };
        unpinned.push(unpin_path(volume, path, None, dry_run, progress)?);
    }

    let unpins_by_cid = !located_files.is_empty() && !dry_run;
    for LocatedFile { root, path } in located_files {
        let path = path.strip_prefix(b"/").unwrap_or(&path);
        unpinned.push(unpin_path(volume, path, Some(&root), dry_run, progress)?);
    }

    if unpins_by_cid {
        // A pin's policy is derived from all files that share it. Updating one path cannot lower
        // it, because that walk does not see the other files. So walk the whole volume.
        let mut report = |done| {
            progress(ProgressReport { what: "files updated".into(), done, total: None });
        };
        volume.vfs.converge(Ino::ROOT, &mut report)?;
    }

    Ok(PinsUnpinned {
        dry_run,
        unpinned,
        files: effect.files,
        bytes: effect.bytes,
        files_kept: effect.files_kept,
        released: effect.into_released(),
    })
}

/// The pins and paths that a request names.
struct Selection {
    /// The pins that are named by CID, sorted and without duplicates.
    roots: Vec<Cid>,
    /// The files and directories that are named by path.
    inodes: HashSet<Ino>,
}

/// Resolves the arguments of a request, and checks that each path accepts the unpinned policy.
fn resolve_selectors(volume: &Volume, selectors: &[What]) -> Result<Selection> {
    let mut roots = Vec::<Cid>::new();
    let mut inodes = HashSet::new();
    for selector in selectors {
        match selector {
            What::Cid(text) => {
                let (root, _) = find_pin(volume, text)?;
                roots.push(root);
            }
            What::Path(path) => {
                let (ino, text) = resolve(volume, path)?;
                volume
                    .vfs
                    .check_rule(ino, UNPINNED_POLICY)
                    .map_err(|e| rules::rule_failure(e, &text))?;
                inodes.insert(ino);
            }
        }
    }

    roots.sort_unstable();
    roots.dedup();
    Ok(Selection { roots, inodes })
}

/// A file that was selected by its CID.
struct LocatedFile {
    root: Cid,
    path: Vec<u8>,
}

/// Looks up the paths of the files that have each of `roots`. Fails if a root has no file with a
/// path.
fn locate_files(
    volume: &Volume,
    roots: &[Cid],
    files_by_root: &BTreeMap<Cid, Vec<Ino>>,
) -> Result<Vec<LocatedFile>> {
    let mut located_files = Vec::new();
    for root in roots {
        let count_before = located_files.len();
        for ino in files_by_root.get(root).into_iter().flatten() {
            // An unlinked open file has no path and disappears on close.
            if let Some(path) = volume.namespace.path_of(*ino)? {
                located_files.push(LocatedFile { root: *root, path });
            }
        }
        if located_files.len() == count_before {
            return Err(still_referenced_error(volume, root, files_by_root)?);
        }
    }
    Ok(located_files)
}

/// Leaves out the files of snapshots, whose policies cannot change, so that they keep their
/// replicas. Fails for a CID that only snapshots have.
fn exclude_snapshot_files(files_by_root: &mut BTreeMap<Cid, Vec<Ino>>) -> Result<()> {
    for (root, inos) in files_by_root {
        if inos.iter().all(|ino| ino.is_frozen()) {
            let hint = format!(
                "remove them with `cairn snapshot rm`; `cairn pin status {root}` names them"
            );
            return Err(
                usage(format!("cannot unpin {root}: only snapshots have it")).with_hint(hint)
            );
        }
        inos.retain(|ino| !ino.is_frozen());
    }
    Ok(())
}

/// Returns the files that reference each of `roots`, at most `limit` in total.
fn find_files(
    volume: &Volume,
    roots: &[Cid],
    limit: usize,
    progress: Progress<'_>,
) -> Result<BTreeMap<Cid, Vec<Ino>>> {
    debug_assert!(roots.is_sorted(), "the roots are searched by bisection");
    let mut files_by_root: BTreeMap<Cid, Vec<Ino>> = BTreeMap::new();
    if roots.is_empty() {
        return Ok(files_by_root);
    }

    // Commit first: a file with pending writes may no longer have its recorded CID.
    volume.vfs.commit_all()?;
    let mut match_count = 0;
    let mut scanned_count = 0u64;
    each_file_of_all(volume, &mut |ino, root| {
        scanned_count += 1;
        if scanned_count.is_multiple_of(PROGRESS_EVERY) {
            let what = "files scanned".into();
            progress(ProgressReport { what, done: scanned_count, total: None });
        }

        if roots.binary_search(&root).is_ok() {
            let inos = files_by_root.entry(root).or_default();
            // Count a file with hard links once.
            if !inos.contains(&ino) {
                inos.push(ino);
                match_count += 1;
            }
        }

        Ok(if match_count >= limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;

    Ok(files_by_root)
}

/// Builds the error for a CID that files still reference.
fn still_referenced_error(
    volume: &Volume,
    root: &Cid,
    files_by_root: &BTreeMap<Cid, Vec<Ino>>,
) -> Result<Error> {
    let refs = volume.namespace.content(root)?.map_or(0, |record| record.refs);
    let mut paths = Vec::new();
    for ino in files_by_root.get(root).into_iter().flatten().take(MAX_LISTED_PATHS) {
        if let Ok(Some(path)) = volume.namespace.path_of(*ino) {
            paths.push(display_path(&path));
        }
    }

    if paths.is_empty() {
        let text = format!(
            "cannot unpin {root}: its file is deleted but still open, or is being modified; \
             close the file to release the pin, or try again"
        );
        return Ok(busy(text));
    }

    let unlisted = refs.saturating_sub(paths.len() as u64);
    let more = if unlisted > 0 { format!(" and {unlisted} more") } else { String::new() };
    let have = if refs == 1 { "file has" } else { "files have" };
    Ok(usage(format!(
        "{refs} {have} {root}: {}{more}. Unpin these paths, use --files to unpin every file with \
         this CID, or remove the files",
        paths.join(", ")
    )))
}

/// Totals over the files below one unpinned path.
#[derive(Default)]
struct PinCounts {
    contents: u64,
    /// Number of contents that several files have.
    shared: u64,
    copies_on_backends: u64,
}

impl PinCounts {
    fn add(&mut self, record: &ContentRecord) {
        self.contents += 1;
        self.shared += u64::from(record.refs > 1);
        let on_backends = record.good_copies().filter(|copy| !copy.backend.is_local());
        self.copies_on_backends += on_backends.count() as u64;
    }
}

/// Unpins one path. If it was selected by the CID `expected_root`, fails unless it still has it.
fn unpin_path(
    volume: &Volume,
    path: &[u8],
    expected_root: Option<&Cid>,
    dry_run: bool,
    progress: Progress<'_>,
) -> Result<UnpinnedPath> {
    let mut counts = PinCounts::default();

    let text = display_path(path);
    let (ino, _) = resolve(volume, path)?;
    if let Some(root) = expected_root {
        let unchanged = content_of(volume, ino)?.filter(|(current, _)| current == root);
        let Some((_, record)) = unchanged else {
            return Err(busy(format!(
                "{text} changed during the request; the paths before it were unpinned; run \
                 the command again"
            )));
        };
        counts.add(&record);
    } else {
        let selector = What::Path(path.to_vec());
        each_content(volume, &[selector], &mut |_, _, record| {
            counts.add(&record);
            let done = counts.contents;
            progress(ProgressReport { what: "files checked".into(), done, total: None });
            Ok(())
        })?;
    }

    let previous_rule = volume.namespace.inode(ino)?.policy;
    if !dry_run {
        rules::set_path(volume, path, UNPINNED_POLICY, progress)?;
        record_event(volume, EventKind::PinRemoved, &text, "");
    }

    let undo_argument = if previous_rule.is_empty() { "''" } else { previous_rule.as_str() };
    Ok(UnpinnedPath {
        path: text,
        cid: expected_root.map(ToString::to_string),
        contents: counts.contents,
        copies_elsewhere: counts.copies_on_backends,
        shared: counts.shared,
        policy: UNPINNED_POLICY.to_owned(),
        undo: format!("cairn policy set {undo_argument} PATH"),
    })
}
