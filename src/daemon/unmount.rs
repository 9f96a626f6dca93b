//! `cairn umount` and remounts. An unmount drains the replication queue first, and reports the
//! files that are still waiting for replicas.
//!
//! If replication cannot complete, the unmount is refused unless it is forced or waiting is known
//! to be useless. The queue is durable, so the next mount resumes whatever remains. A final
//! checkpoint is written before the filesystem is unmounted, and the same rules apply if no backend
//! has the latest changes to names and attributes after that.
//!
//! The queue has one entry per pin. Identical files share one pin, but messages call pins files.

use std::collections::HashSet;
use std::path::Path;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{UseKind, uses_below};
use cairnfs_base::types::error::{Error, ErrorCode, Failure, Result, usage};
use cairnfs_base::types::{AccessTimes, Cid, FileKind, Ino, Suggestion, counted, printable};
use cairnfs_replication::{BackendState, BackendStatus, cause_and_hint};
use cairnfs_vfs::fuse;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::withheld_backends;
use cairnfs_volume::mountpoint::present_path;
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::daemon::{Remount, Unmount, Unmounted};
use cairnfs_volume::protocol::progress_label::{pace_suffix, waiting_label};

/// After this long without progress, the progress report includes the cause.
const STALL_REPORT_DELAY: Duration = Duration::from_secs(3);
/// The time that `--force` waits for the last checkpoint to reach the backends.
const FORCED_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of paths in a report. The remaining pins are only counted.
const MAX_LISTED_FILES: usize = 20;
/// Maximum number of processes that are named as keeping the mount busy.
const MAX_LISTED_PROCESSES: usize = 10;
/// Maximum number of queued pins whose paths are searched for.
const MAX_SEARCHED_ROOTS: usize = 4096;
/// The path search stops after this many entries or after `SEARCH_DEADLINE`.
const MAX_SEARCHED_ENTRIES: usize = 200_000;
const SEARCH_DEADLINE: Duration = Duration::from_secs(2);

const FORCE_HINT: &str =
    "--force unmounts anyway; it discards nothing, and the next mount resumes replication";

/// Maximum number of distinct queue errors in a report.
const MAX_LISTED_ERRORS: usize = 3;
/// Number of directory entries that the path search reads at a time.
const PAGE_ENTRIES: usize = 1024;

/// A directory that the path search has yet to visit.
struct UnvisitedDirectory {
    ino: Ino,
    path: String,
}

/// A queue length, and the time at which it was first reported.
#[derive(Clone, Copy)]
struct QueueSample {
    pending: u64,
    since: Instant,
}

/// A summary of the pins that still need replicas.
#[derive(Default)]
struct PendingPins {
    /// The number of queued pins.
    pins: u64,
    /// Unavailable backends, each with its state and last error.
    backends: Vec<String>,
    /// Errors of the first queue entries.
    errors: Vec<String>,
    /// A sample of the affected paths.
    files: Vec<String>,
}

impl PendingPins {
    fn collect(volume: &Volume) -> Result<Self> {
        let pins = volume.replicator.progress().pending;
        let files = if pins == 0 { Vec::new() } else { pending_paths(volume)? };
        Ok(Self {
            pins,
            backends: unavailable_backends(volume),
            errors: queue_errors(volume)?,
            files,
        })
    }

    /// Returns the error for an unmount that is refused because of these pins.
    fn refusal(&self) -> Error {
        let text = format!(
            "{} still waiting for copies: {}.{}",
            counted(self.pins, "file is", "files are"),
            explain_wait(&self.backends, &self.errors),
            self.files_suffix(),
        );
        Error::new(ErrorCode::Degraded, text).with_hint(FORCE_HINT)
    }

    /// Returns the note for an unmount that leaves these pins in the queue, if there are any.
    fn note(&self) -> Option<String> {
        if self.pins == 0 {
            return None;
        }
        Some(format!(
            "{} queued, waiting for copies: {}.{} The next mount resumes replication",
            counted(self.pins, "file stays", "files stay"),
            explain_wait(&self.backends, &self.errors),
            self.files_suffix(),
        ))
    }

    /// Returns the sentence that lists the sample paths, or an empty string if there are none.
    fn files_suffix(&self) -> String {
        if self.files.is_empty() {
            return String::new();
        }
        let more = if self.pins > self.files.len() as u64 { ", .." } else { "" };
        format!(" Files: {}{more}.", self.files.join(", "))
    }
}

/// Returns a few distinct errors from the head of the queue.
fn queue_errors(volume: &Volume) -> Result<Vec<String>> {
    let rows = volume.namespace.queue_page(None, MAX_LISTED_FILES)?;
    let mut errors: Vec<String> = rows.into_iter().map(|(_, row)| row.last_error).collect();
    errors.retain(|reason| !reason.is_empty());
    errors.sort();
    errors.dedup();
    errors.truncate(MAX_LISTED_ERRORS);
    Ok(errors)
}

/// Explains why pins are waiting: by the unavailable backends, or else by the queue's errors.
fn explain_wait(backends: &[String], errors: &[String]) -> String {
    if backends.is_empty() && !errors.is_empty() {
        errors.join("; ")
    } else if backends.is_empty() {
        "a backend is slow, or there are too few failure domains (`cairn status`)".to_owned()
    } else {
        backends.join("; ")
    }
}

/// Describes the backends that accept no writes or failed recently.
fn unavailable_backends(volume: &Volume) -> Vec<String> {
    if let Some(refusal) = volume.registry.write_refusal() {
        return vec![refusal];
    }

    let statuses = volume.registry.statuses().into_iter();
    statuses
        .filter(|status| status.state != BackendState::Up || !status.last_error.is_empty())
        .map(|status| describe_backend(volume, &status))
        .collect()
}

/// Returns a backend's ID with its state and last error.
fn describe_backend(volume: &Volume, status: &BackendStatus) -> String {
    if let Some(backend) = withheld_backends(volume).iter().find(|backend| backend.id == status.id)
    {
        return backend.as_cause(&volume.dir);
    }
    if volume.registry.is_unplugged(&status.id) {
        return format!("{} ({})", status.id, status.last_error);
    }

    let state = serde_json::to_value(status.state).unwrap_or_default();
    let state = state.as_str().unwrap_or("down");
    let reason = match status.last_error.as_str() {
        "" => String::new(),
        error => format!(": {}", cause_and_hint(error)),
    };
    format!("{} ({state}{reason})", status.id)
}

/// Returns the paths of some queued files. Pins have no back references to files, so this searches
/// the tree for a bounded time.
fn pending_paths(volume: &Volume) -> Result<Vec<String>> {
    let rows = volume.namespace.queue_page(None, MAX_SEARCHED_ROOTS)?;
    let roots: HashSet<Cid> = rows.into_iter().map(|(root, _)| root).collect();
    let start = Instant::now();
    let mut visited = 0;
    let mut found = Vec::new();
    let mut stack = vec![UnvisitedDirectory { ino: Ino::ROOT, path: String::new() }];
    while let Some(UnvisitedDirectory { ino: directory, path }) = stack.pop() {
        let mut after = 0;
        loop {
            let page = volume.namespace.read_directory(directory, after, PAGE_ENTRIES)?;
            after = page.entries.last().map_or(after, |(_, dentry)| dentry.cookie);
            for (name, dentry) in page.entries {
                visited += 1;
                if found.len() == MAX_LISTED_FILES
                    || visited > MAX_SEARCHED_ENTRIES
                    || start.elapsed() > SEARCH_DEADLINE
                {
                    return Ok(found);
                }

                let text = String::from_utf8_lossy(name.as_bytes());
                let path = format!("{path}/{}", printable(&text));
                match dentry.kind {
                    FileKind::Directory => stack.push(UnvisitedDirectory { ino: dentry.ino, path }),
                    FileKind::File if has_content_in(volume, dentry.ino, &roots) => {
                        found.push(path);
                    }
                    _ => {}
                }
            }

            if page.last {
                break;
            }
        }
    }

    Ok(found)
}

/// Returns whether a file's content is one of `roots`. A file that was just removed has none.
fn has_content_in(volume: &Volume, file: Ino, roots: &HashSet<Cid>) -> bool {
    let content = volume.namespace.inode(file).ok().and_then(|inode| inode.content);
    content.is_some_and(|root| roots.contains(&root))
}

/// Explains a refused unmount by the processes that use the mount, as far as they are visible.
fn busy_error(volume: &Volume, mountpoint: &Path, error: &fuse::MountError) -> Error {
    // Each process is named once.
    let mut pids = HashSet::new();
    let mut uses = Vec::new();
    for file_use in uses_below(mountpoint) {
        if !matches!(file_use.kind, UseKind::Watching) && pids.insert(file_use.pid) {
            uses.push(file_use);
        }
    }
    if uses.is_empty() {
        return Error::new(ErrorCode::Busy, error.to_string());
    }

    let mut lines = vec![format!("{} is busy:", printable(&mountpoint.to_string_lossy()))];
    lines.extend(uses.iter().take(MAX_LISTED_PROCESSES).map(|file_use| format!("  {file_use}")));
    if uses.len() > MAX_LISTED_PROCESSES {
        lines.push(format!("  and {} more", uses.len() - MAX_LISTED_PROCESSES));
    }

    let umount = Suggestion::cairn("umount").on(&volume.dir);
    Error::new(ErrorCode::Busy, lines.join("\n"))
        .with_hint(format!("close those files and leave those directories, then run {umount}"))
}

/// Drains the replication queue, which had `initial_pins`, and returns whether it is empty now.
///
/// While the queue does not shrink, the progress report names the cause.
fn drain_with_progress(
    volume: &Volume,
    initial_pins: u64,
    deadline: Option<Duration>,
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<bool, Failure> {
    // The stall timer starts at the first report, after open files have been committed.
    let mut last = None;
    let mut stall_label = None;
    volume.drain(deadline, &mut |replication| {
        let since = match last {
            Some(QueueSample { pending, since }) if pending == replication.pending => since,
            _ => {
                stall_label = None;
                Instant::now()
            }
        };
        last = Some(QueueSample { pending: replication.pending, since });

        if stall_label.is_none() && replication.pending > 0 && since.elapsed() >= STALL_REPORT_DELAY
        {
            stall_label = Some(waiting_label(&format!(
                "{} not replicated yet: {}; --force leaves the work to the next mount",
                counted(replication.pending, "file is", "files are"),
                explain_wait(
                    &unavailable_backends(volume),
                    &queue_errors(volume).unwrap_or_default()
                ),
            )));
        }

        let pace = pace_suffix(volume.replicator.pace());
        let what = stall_label.clone().unwrap_or_else(|| format!("files replicated{pace}"));
        let done = initial_pins.saturating_sub(replication.pending);
        progress(ProgressReport { what, done, total: Some(initial_pins.max(replication.pending)) });
    })
}

/// Drains the replication queue, then unmounts the volume if it is mounted. Without `force`, fails
/// if replication cannot complete.
pub(super) fn umount(
    volume: &Volume,
    mountpoint: Option<&Path>,
    &Unmount { force, timeout_s }: &Unmount,
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<Unmounted> {
    let initial_pins = volume.replicator.progress().pending;
    let deadline = if force { Some(Duration::ZERO) } else { timeout_s.map(Duration::from_secs) };

    let started = Instant::now();
    let drained = drain_with_progress(volume, initial_pins, deadline, progress);

    let has_timed_out = deadline.is_some_and(|limit| started.elapsed() >= limit);
    // A follower, which shows a volume that another machine writes, has nothing to upload.
    let pending = if volume.follower.is_some() {
        PendingPins::default()
    } else {
        PendingPins::collect(volume)?
    };
    let mut commit_warning = None;
    match drained {
        Ok(true) => {}
        // Waiting is useless if this mount may not write to the backends.
        Ok(false) if force || volume.registry.write_refusal().is_some() => {}
        // The absence of a removable disk is routine, and the note says what waits for it.
        Ok(false) if volume.replicator.awaits_only_disks() && !has_timed_out => {}
        Ok(false) => return Err(pending.refusal()),
        Err(failure) => {
            let files = counted(volume.vfs.dirty_files(), "modified file", "modified files");
            if !force {
                let text = format!(
                    "cannot commit {files}: {}; overwrite or remove them, free space if the disk \
                     is full, or unmount with --force, which discards unsynced data",
                    failure.message
                );
                return Err(Error::new(failure.code, text));
            }
            commit_warning = Some(format!("{files} could not be committed: {}. ", failure.message));
        }
    }

    let mut checkpoint = write_final_checkpoint(volume, force, timeout_s.is_some());
    if !force && has_unsent_changes(volume, checkpoint) && is_any_down(volume) {
        // A backend may have returned since its last probe.
        volume.replicator.probe_unreachable();
        checkpoint = write_final_checkpoint(volume, force, timeout_s.is_some());
    }

    await_healthy_backends(volume, checkpoint, deadline);
    let mut changes_note = None;
    if has_unsent_changes(volume, checkpoint) {
        let problem = describe_unsent_changes(volume, checkpoint);
        let is_routine =
            volume.registry.awaits_only_disks() && withheld_backends(volume).is_empty();
        if !force && !is_routine {
            return Err(Error::new(ErrorCode::Degraded, problem).with_hint(FORCE_HINT));
        }
        changes_note = Some(format!("{problem}. The next mount uploads them"));
    }

    let mountpoint = mountpoint.map(|path| present_path(&volume.dir, path));
    if let Some(mountpoint) = &mountpoint {
        fuse::unmount(mountpoint, force).map_err(|error| busy_error(volume, mountpoint, &error))?;
    }

    let replication_note = pending.note().or(changes_note);
    let note = match commit_warning {
        Some(warning) => Some(warning + &replication_note.unwrap_or_default()),
        None => replication_note,
    };

    Ok(Unmounted {
        mountpoint: mountpoint.map(|path| path.display().to_string()),
        pending: pending.pins,
        waiting_for: pending.backends,
        files: pending.files,
        note,
        checkpoint,
    })
}

/// Waits until one of the backends has the changes, provided that all of them are up. The wait for
/// the final checkpoint does not ensure that: a newer checkpoint may have been written meanwhile,
/// and a reconciliation may reset the record of what a backend holds.
fn await_healthy_backends(volume: &Volume, checkpoint: Option<u64>, timeout: Option<Duration>) {
    const POLL: Duration = Duration::from_millis(100);
    let level_deadline = Duration::from_secs(volume.config.replication.level_deadline_s);
    let timeout = timeout.unwrap_or(level_deadline);

    let start = Instant::now();
    while checkpoint.is_some()
        && start.elapsed() < timeout
        && unavailable_backends(volume).is_empty()
        && has_unsent_changes(volume, checkpoint)
    {
        volume.registry.activity().note();
        if volume.shutdown.wait(POLL) {
            return;
        }
    }
}

fn is_any_down(volume: &Volume) -> bool {
    volume.registry.statuses().iter().any(|status| status.state == BackendState::Down)
}

/// Returns whether some change to the tree is on no backend, although this mount should upload it.
/// `checkpoint` is the final checkpoint, if it was written.
fn has_unsent_changes(volume: &Volume, checkpoint: Option<u64>) -> bool {
    let registry = &volume.registry;
    let is_read_only_backend = |status: &BackendStatus| status.state == BackendState::ReadOnly;
    // A withheld backend is read-only too, but the owner did not choose that.
    let has_only_read_only_backends = registry.statuses().iter().all(is_read_only_backend)
        && withheld_backends(volume).is_empty();
    let uploads_nothing = has_only_read_only_backends
        || registry.is_passive()
        || registry.write_refusal().is_some()
        || volume.follower.is_some()
        || volume.vfs.is_read_only();
    let is_stored = checkpoint.is_some_and(|sequence| {
        registry
            .specs()
            .iter()
            .any(|spec| volume.checkpointer.sequence_held_by(&spec.id) >= sequence)
    });
    if uploads_nothing || is_stored {
        return false;
    }

    // The lag covers the changes of this session, and the holders those of earlier ones.
    !volume.vfs.journal().lag().is_zero() || volume.checkpointer.metadata_state().holders.is_empty()
}

fn describe_unsent_changes(volume: &Volume, checkpoint: Option<u64>) -> String {
    let backends = unavailable_backends(volume);
    let cause = match checkpoint {
        None => "the checkpoint cannot be written (see daemon.log in the volume)".to_owned(),
        Some(_) if backends.is_empty() => "the upload has not finished (`cairn status`)".to_owned(),
        Some(_) => backends.join("; "),
    };
    format!("no backend has the latest changes to names and attributes: {cause}")
}

/// Writes a checkpoint, and returns its sequence number. A failure is only logged: the metadata is
/// durable, and the next mount writes a checkpoint. Unless the unmount is forced or has a timeout,
/// this waits for as long as the upload advances.
fn write_final_checkpoint(volume: &Volume, force: bool, has_timeout: bool) -> Option<u64> {
    // A delta is enough: do not force a base checkpoint, which has all of the metadata.
    let as_base = false;
    let written = if force {
        volume.checkpointer.checkpoint_within(as_base, FORCED_CHECKPOINT_TIMEOUT)
    } else if has_timeout {
        let timeout = Duration::from_secs(volume.config.replication.level_deadline_s);
        volume.checkpointer.checkpoint_within(as_base, timeout)
    } else {
        volume.checkpointer.checkpoint(as_base)
    };
    match written {
        Ok(status) => Some(status.sequence),
        Err(error) => {
            tracing::warn!(%error, "cannot write the final checkpoint; the next mount writes one");
            None
        }
    }
}

/// Applies the remount options that the kernel does not enforce itself.
pub(super) fn remount(
    volume: &Volume,
    mounted: bool,
    &Remount { read_only, access_times }: &Remount,
) -> Result<()> {
    if !mounted {
        return Err(usage("the volume is not mounted"));
    }
    if !read_only && volume.vfs.is_read_only() {
        let text = "the volume was mounted read-only; unmount it and mount it again to write";
        return Err(usage(text));
    }

    let access_times = if read_only { AccessTimes::None } else { access_times };
    volume.vfs.set_access_times(access_times);
    Ok(())
}
