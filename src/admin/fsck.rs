//! `cairn fsck`: checks the consistency of a volume, and optionally repairs it.
//!
//! The check covers the metadata, the local blocks, the pins (distinct file contents), the newest
//! checkpoint and the event files, in that order. It goes on after a problem, and collects all of
//! them in one [`Report`]. A repair needs an unmounted volume, and restores damaged data from other
//! copies.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::ControlFlow;
use std::path::Path;

use cairnfs_base::content::{ContentError, Profile, import_file, walk_post_order};
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, usage};
use cairnfs_base::types::{Cid, Suggestion, counted, grouped, printable};
use cairnfs_metadata::checkpoint::{Manifest, load_checkpoint};
use cairnfs_metadata::{ContentRecord, MetadataError, Problem, check_event_file};
use cairnfs_replication::repair_event_file;
use cairnfs_store::IndexChange;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::maintenance::{Fsck, FsckReport};
use cairnfs_volume::workers::local_gc::Collector;

use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<Fsck>()];

/// Maximum number of problems listed. Further ones are only counted.
const MAX_LISTED_PROBLEMS: usize = 1000;

/// Number of problems of each kind that the error message shows.
const SHOWN_PER_KIND: usize = 5;

/// Number of pins read per page.
const PINS_PER_PAGE: usize = 1024;

/// The problems that a check has found.
#[derive(Default)]
struct Report {
    problem_count: u64,
    repaired_count: u64,
    /// The number of names that a repair has removed, because their files no longer exist.
    removed_names: u64,
    /// The first [`MAX_LISTED_PROBLEMS`] lines, in the order in which they were found.
    details: Vec<String>,
    /// The lines for the error message, by the kind of problem.
    samples: BTreeMap<&'static str, Sample>,
}

/// The first lines of one kind, and the number of further problems.
#[derive(Default)]
struct Sample {
    lines: Vec<String>,
    omitted: u64,
}

impl Report {
    /// Counts a problem. `kind` is the word with which its text starts.
    fn add(&mut self, kind: &'static str, problem: String) {
        self.problem_count += 1;
        self.record(kind, problem, 1);
    }

    /// Counts a problem without keeping its text.
    fn add_unlisted(&mut self, kind: &'static str) {
        self.problem_count += 1;
        self.samples.entry(kind).or_default().omitted += 1;
    }

    /// Adds detail about a problem that is already counted.
    fn add_detail(&mut self, kind: &'static str, text: String) {
        self.record(kind, text, 0);
    }

    /// Stores a line of text. `problems` is the number of problems that the line stands for.
    fn record(&mut self, kind: &'static str, text: String, problems: u64) {
        let sample = self.samples.entry(kind).or_default();
        if sample.lines.len() < SHOWN_PER_KIND {
            sample.lines.push(text.clone());
        } else {
            sample.omitted += problems;
        }

        if self.details.len() < MAX_LISTED_PROBLEMS {
            self.details.push(text);
        }
    }

    /// Returns a few problems of each kind, one per line.
    fn summary(&self) -> String {
        let mut lines = Vec::new();
        for (kind, sample) in &self.samples {
            lines.extend_from_slice(&sample.lines);
            if sample.omitted > 0 {
                lines.push(format!("{kind}: {} more like these", grouped(sample.omitted)));
            }
        }
        lines.join("\n  ")
    }
}

impl Operation for Fsck {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<FsckReport> {
        let report = fsck(volume, &self, progress);
        // Damage that the metadata engine has noticed takes precedence over the report. The check
        // may have failed because of it, or may have passed without reading the damaged part.
        match volume.namespace.engine().damage() {
            Some(damage) if !(self.repair && volume.is_served()) => {
                let repair = Suggestion::cairn("fsck --repair").on(&volume.dir);
                Err(Error::new(ErrorCode::Damaged, format!("the metadata is damaged: {damage}"))
                    .with_hint(format!("unmount the volume, and run {repair}")))
            }
            _ => report,
        }
    }
}

/// Checks the metadata, blocks, pins, checkpoints and event files.
pub(super) fn fsck(volume: &Volume, request: &Fsck, progress: Progress<'_>) -> Result<FsckReport> {
    let Fsck { repair, deep } = *request;
    if repair && volume.is_served() {
        let text =
            "a repair cannot run on a mounted volume; unmount the volume first (`cairn umount`)";
        return Err(busy(text));
    }
    if volume.follower.is_some() {
        let text =
            "a follower's folder holds no data of its own, and lacks indexes that a writer has";
        return Err(usage(text).with_hint(
            "run the check on the writer; replace a damaged follower with a new folder",
        ));
    }

    let mut report = Report::default();
    // Suspends local garbage collection, so that no block disappears during the check.
    let _hold = volume.store.hold();
    check_uncommitted(volume, &mut report)?;
    read_all_rows(volume)?;

    let metadata_problems = volume.namespace.check(repair, &mut |problem| {
        report.removed_names +=
            u64::from(repair && matches!(problem, Problem::DanglingName { .. }));
        report.add("metadata", format!("metadata: {problem}"));
    })?;
    if repair {
        report.repaired_count += metadata_problems;
    }

    check_blocks(volume, request, &mut report, progress)?;
    check_pins(volume, deep, &mut report, progress)?;
    check_checkpoints(volume, repair, &mut report)?;
    check_events(volume, repair, &mut report);

    let incomplete = volume.replicator.lost_contents().incomplete_snapshots();
    // Damaged metadata can make that search fail, and has been reported above.
    let names = match incomplete {
        Ok(snapshots) => snapshots.names(),
        Err(_) => Vec::new(),
    };
    for name in names {
        let text = format!("snapshot {name} is incomplete: some of its files are stored nowhere");
        report.add_detail("snapshot", text);
    }

    let remaining = report.problem_count.saturating_sub(report.repaired_count);
    let reclaimable_bytes = reclaimable_bytes(volume);
    if remaining > 0 {
        let hint = if repair {
            "repairing the rest requires another copy of the data"
        } else {
            "run `cairn fsck --repair` to repair from other copies"
        };
        let problems = counted(remaining, "problem", "problems");
        let text = format!("the volume has {problems}:\n  {}", report.summary());
        return Err(Error::new(ErrorCode::Damaged, text).with_hint(hint));
    }

    if report.removed_names > 0 {
        let names = counted(report.removed_names, "file or directory", "files or directories");
        let text =
            format!("the volume was repaired, but has lost {names}:\n  {}", report.summary());
        return Err(Error::new(ErrorCode::Damaged, text)
            .with_hint("restore them from a snapshot or a backup"));
    }

    Ok(FsckReport {
        problems: report.problem_count,
        repaired: report.repaired_count,
        remaining,
        deep,
        details: report.details,
        reclaimable_bytes,
        rebuilt: None,
    })
}

/// Commits the modified files, and reports those whose uncommitted data is damaged.
fn check_uncommitted(volume: &Volume, report: &mut Report) -> Result<()> {
    let committed = volume.vfs.commit_all();
    let mut damaged = volume.vfs.staging_repair().damaged_files();
    // The commit of a damaged file fails, and the rest of the volume can still be checked.
    if damaged.is_empty() {
        committed?;
    }

    damaged.extend(volume.vfs.held_files());
    for ino in damaged {
        let Some(path) = volume.namespace.path_of(ino)? else { continue };
        let text = format!(
            "file {} has damaged uncommitted data; unless a backend's journal repairs it, \
             overwrite, restore or remove the file",
            printable(&String::from_utf8_lossy(&path))
        );
        report.add("file", text);
    }
    Ok(())
}

/// Makes the engine notice damage in the rows that no other check reads.
fn read_all_rows(volume: &Volume) -> Result<(), MetadataError> {
    let rows = volume.namespace.engine().snapshot()?;
    // A scan stays within one table, which the first byte of a key selects.
    (0..u8::MAX).try_for_each(|table| {
        rows.scan(&[table], &[table + 1], &mut |_, _| ControlFlow::Continue(()))
    })
}

/// Returns the size of the unreferenced local blocks, which a mount's garbage collector reclaims.
fn reclaimable_bytes(volume: &Volume) -> Option<u64> {
    match Collector::new(volume, volume.shutdown.clone()).survey() {
        Ok((_, bytes)) => Some(bytes),
        Err(error) => {
            tracing::warn!(%error, "cannot determine the reclaimable space");
            None
        }
    }
}

/// Verifies the local store. A repair downloads each damaged block again.
fn check_blocks(
    volume: &Volume,
    &Fsck { repair, deep }: &Fsck,
    report: &mut Report,
    progress: Progress<'_>,
) -> Result<()> {
    let mut damaged_blocks = Vec::new();
    // An estimate: the store's files also hold headers and deleted blocks.
    let total = if deep { volume.store.usage().ok().map(|usage| usage.used_bytes) } else { None };
    volume.store.verify(
        deep,
        &mut |problem| {
            report.add("store", format!("store: {}", problem.error));
            damaged_blocks.push(problem.cid);
        },
        &mut |blocks, bytes| {
            let what = if deep { "bytes verified" } else { "blocks checked" };
            let done = if deep { bytes } else { blocks };
            progress(ProgressReport { what: what.into(), done, total });
        },
    )?;

    if repair { repair_blocks(volume, damaged_blocks, report) } else { Ok(()) }
}

fn repair_blocks(volume: &Volume, damaged_blocks: Vec<Cid>, report: &mut Report) -> Result<()> {
    for id in damaged_blocks {
        // Without an index entry, the fetch downloads the block from another replica and stores it.
        volume.store.apply(&[IndexChange::Remove(id)])?;
        match volume.replicator.fetch(&id) {
            Ok(_) => report.repaired_count += 1,
            Err(error) => report.add_detail("repair", format!("repair: {error}")),
        }
    }
    Ok(())
}

/// Returns whether the pin may be only partly cached. `check_blocks` has covered its local blocks.
fn may_be_partly_cached(volume: &Volume, record: &ContentRecord) -> bool {
    volume.store.budget().is_some() && record.good_copies().next().is_some()
}

/// Reads every block of the content `root`, and fails at the first one that cannot be fetched.
fn load_all_blocks(volume: &Volume, root: &Cid) -> Result<(), ContentError> {
    let mut load = |id: &Cid| volume.replicator.fetch(id).map_err(|_| ContentError::Missing(*id));
    walk_post_order(root, &mut |_| Ok(true), &mut load, &mut |_, _| Ok(()))
}

/// A pin that cannot be read completely.
struct DamagedPin {
    root: Cid,
    problem: String,
}

/// Checks that every referenced pin is in the local store or has another replica.
fn check_pins(
    volume: &Volume,
    deep: bool,
    report: &mut Report,
    progress: Progress<'_>,
) -> Result<()> {
    let mut after = None;
    let mut done = 0;

    // Paths are looked up at the end, because each lookup scans the inodes.
    let mut damaged_pins = Vec::new();
    let mut add_damaged = |root: Cid, problem: String| {
        if damaged_pins.len() < MAX_LISTED_PROBLEMS {
            damaged_pins.push(DamagedPin { root, problem });
        } else {
            report.add_unlisted("file");
        }
    };

    loop {
        let page = volume.namespace.contents_page(after.as_ref(), PINS_PER_PAGE)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        // A follower lacks the data of the writer's ignored files.
        let is_needed = |record: &ContentRecord| {
            record.is_pin() || (record.ignored_refs > 0 && volume.follower.is_none())
        };
        for (root, record) in page.iter().filter(|(_, record)| is_needed(record)) {
            let is_local = volume.store.contains(root)?;
            if !is_local && !record.is_elsewhere() {
                add_damaged(*root, "it is not in the store and has no other copy".into());
            } else if deep
                && is_local
                && !may_be_partly_cached(volume, record)
                && let Err(error) = load_all_blocks(volume, root)
            {
                add_damaged(*root, error.to_string());
            }
            done += 1;
        }

        progress(ProgressReport {
            what: "files checked".into(),
            done,
            total: Some(volume.namespace.stats().pins),
        });
    }

    // Damaged metadata can make the lookup fail; the CIDs still identify the files.
    let paths = volume.paths.paths(damaged_pins.iter().map(|pin| pin.root)).unwrap_or_default();
    for DamagedPin { root, problem } in damaged_pins {
        let text = match paths.get(&root) {
            Some(path) => format!("file {path} ({root}): {problem}"),
            None => format!("file {root}: {problem}"),
        };
        report.add("file", text);
    }
    Ok(())
}

/// Checks that every event file is intact.
fn check_events(volume: &Volume, repair: bool, report: &mut Report) {
    let dir = volume.log.dir();
    for file in volume.log.files() {
        let error = match check_event_file(&dir.join(file.name())) {
            Ok(_) => continue,
            // The file has just expired.
            Err(MetadataError::Io(e)) if e.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => error,
        };
        report.add("events", format!("events: {error}"));
        if !repair {
            continue;
        }

        let registry = &volume.registry;
        let id = &volume.identity.id;
        match repair_event_file(registry, &volume.bridge, id, (dir, &file)) {
            Ok(source) => {
                tracing::info!(
                    file = file.name(),
                    backend = %source,
                    "restored an event file from a backend"
                );
                report.repaired_count += 1;
            }
            Err(error) => {
                report.add_detail(
                    "events",
                    format!("events: cannot repair {}: {error}", file.name()),
                );
            }
        }
    }
}

/// Compares the files of a checkpoint with their CIDs, and reads all its rows.
fn verify_checkpoint(dir: &Path, manifest_path: &Path) -> Result<(), String> {
    let bytes = std::fs::read(manifest_path).map_err(|e| e.to_string())?;
    let manifest = Manifest::decode(&bytes).map_err(|e| e.to_string())?;
    for file in manifest.files() {
        let path = dir.join(Manifest::local_name(file));
        let mut reader = File::open(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        let actual = import_file(&Profile::UNIXFS_V1_2025, &mut reader, &mut |_, _| Ok(()))
            .map_err(|e| e.to_string())?;
        if actual.cid.to_string() != file.cid {
            return Err(format!("{} does not match its CID", path.display()));
        }
    }

    let base = dir.join(format!("base-{:012}", manifest.base.sequence));
    let deltas: Vec<_> =
        manifest.deltas.iter().map(|file| dir.join(Manifest::local_name(file))).collect();
    for row in load_checkpoint(&base, &deltas).map_err(|e| e.to_string())? {
        row.map_err(|e| e.to_string())?;
    }
    Ok(())
}

/// Checks that the newest local checkpoint matches its CIDs and can be loaded.
fn check_checkpoints(volume: &Volume, repair: bool, report: &mut Report) -> Result<()> {
    let dir = volume.dir.join("checkpoints");
    let mut manifests = Vec::new();
    for entry in std::fs::read_dir(&dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            manifests.push(path);
        }
    }
    manifests.sort();

    let Some(newest) = manifests.last() else { return Ok(()) };
    if let Err(reason) = verify_checkpoint(&dir, newest) {
        report.add("checkpoint", format!("checkpoint {}: {reason}", newest.display()));
        if repair {
            let as_new_base = true;
            volume.checkpointer.checkpoint(as_new_base)?;
            report.repaired_count += 1;
        }
    } else if let Some(path) = volume.checkpointer.last_repaired_file() {
        // The checkpoint uploader found and repaired the damage first.
        report.add(
            "checkpoint",
            format!("checkpoint: {} was damaged; a new one was written", path.display()),
        );
        report.repaired_count += 1;
    }

    Ok(())
}
