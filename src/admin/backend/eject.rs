//! `cairn backend eject`: prepares a directory backend's disk for being unplugged.
//!
//! The command copies the files that the disk lacks, and a checkpoint. It then closes every file
//! that the daemon has open on the disk.

use std::path::Path;
use std::time::{Duration, Instant};

use cairnfs_backends::BackendSpec;
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed, usage};
use cairnfs_base::types::{BackendId, Suggestion, counted, printable};
use cairnfs_replication::{CatchUp, Ejection};
use cairnfs_vfs::ReleaseCause;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::unknown_backend;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::backend::membership::{EjectBackend, EjectedBackend};
use cairnfs_volume::protocol::progress_label::{pace_suffix, waiting_label};
use cairnfs_volume::safety::Assessor;

use crate::backup::interruption::Interruption;
use crate::operation::{Context, Operation};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A wait fails after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum number of copying passes. Each further pass copies what was written during the one
/// before.
const MAX_PASSES: usize = 3;

/// The action that a request's flags select.
#[derive(Clone, Copy)]
enum Mode {
    /// Brings the disk up to date, and then ejects it.
    Graceful,
    /// `--force`: ejects the disk as it is.
    Forced,
    /// `--undo`: returns an ejected disk to service.
    Undo,
}

impl Mode {
    fn of(request: &EjectBackend) -> Self {
        if request.undo {
            Self::Undo
        } else if request.force {
            Self::Forced
        } else {
            Self::Graceful
        }
    }
}

/// What happens to the record on the disk that names this machine as the volume's writer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ownership {
    /// The record is released, so that a recovery from the disk does not wait for this machine.
    Release,
    /// The record is left as it is.
    Keep,
}

impl Operation for EjectBackend {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<EjectedBackend> {
        let spec = find_disk(volume, &self.id)?;
        let id = &spec.id;
        let path = spec.path().ok_or_else(|| {
            let pause = Suggestion::cairn("queue pause --backend").arg(id);
            usage(format!("backend \"{id}\" is not a directory on a disk"))
                .with_hint(format!("{pause} stops its uploads"))
        })?;

        let ejector = Ejector { volume, id, interruption: Interruption::of_client(volume, client) };
        match Mode::of(&self) {
            Mode::Undo => ejector.return_to_service()?,
            Mode::Forced => ejector.take_out_of_service(&path, Ownership::Keep)?,
            Mode::Graceful => ejector.eject_gracefully(&path, progress)?,
        }

        let backends = Assessor::new(volume).assess().backends;
        let coverage = backends.iter().find(|backend| backend.id == id.as_str());
        Ok(EjectedBackend {
            id: id.clone(),
            ejected: !self.undo,
            removable: spec.is_removable(),
            complete: coverage.is_some_and(|backend| backend.complete),
            missing_files: coverage
                .map_or(0, |backend| backend.total_files.saturating_sub(backend.files)),
        })
    }
}

/// Finds a backend by its id, or else by the name or path of its disk. If several disks are used in
/// rotation at that path, returns the one that is plugged in.
fn find_disk(volume: &Volume, name: &str) -> Result<BackendSpec> {
    let specs = volume.registry.specs();
    if let Some(spec) = specs.iter().find(|spec| spec.id.as_str() == name) {
        return Ok(spec.clone());
    }

    let mut matching: Vec<_> = specs.iter().filter(|spec| spec.is_on_disk(name)).collect();
    if matching.is_empty() {
        return Err(unknown_backend(name, specs.iter().map(|spec| spec.id.as_str())));
    }

    if matching.len() > 1 {
        for spec in std::mem::take(&mut matching) {
            volume.replicator.probe_disk(&spec.id);
            let is_plugged_in = volume.registry.get(&spec.id).is_some()
                || volume.registry.ejection(&spec.id).is_some();
            if is_plugged_in {
                matching.push(spec);
            }
        }
    }

    let name = printable(name);
    match matching.as_slice() {
        [spec] => Ok((*spec).clone()),
        [] => Err(Error::new(
            ErrorCode::Degraded,
            format!("no disk of this volume is plugged in at {name}"),
        )),
        several => {
            let ids: Vec<_> = several.iter().map(|spec| spec.id.as_str()).collect();
            Err(usage(format!("{name} has several backends; name one of {}", ids.join(", "))))
        }
    }
}

/// The ejection of one backend.
struct Ejector<'e> {
    volume: &'e Volume,
    id: &'e BackendId,
    interruption: Interruption,
}

impl Ejector<'_> {
    /// Returns the error for a disk that cannot be brought up to date.
    fn catch_up_error(&self, cause: &str) -> Error {
        let id = self.id;
        let force = Suggestion::cairn("backend eject").arg(id).words("--force");
        let text = format!("cannot bring backend \"{id}\" up to date: {cause}");
        Error::new(ErrorCode::Degraded, text).with_hint(format!("{force} ejects it as it is"))
    }

    fn last_error(&self) -> Option<String> {
        let status =
            self.volume.registry.statuses().into_iter().find(|backend| backend.id == *self.id);
        status.map(|status| status.last_error).filter(|error| !error.is_empty())
    }

    fn require_reachable(&self) -> Result<()> {
        // The registry returns a handle only for a backend that is reachable.
        if self.volume.registry.get(self.id).is_some() {
            return Ok(());
        }

        let cause = self.last_error().unwrap_or_else(|| "it is unreachable".to_owned());
        if self.volume.registry.is_unplugged(self.id) {
            return Err(Error::new(
                ErrorCode::Degraded,
                format!("backend \"{}\": {cause}", self.id),
            ));
        }
        Err(self.catch_up_error(&cause))
    }

    /// Sleeps for one polling interval. Fails if the command is interrupted.
    fn wait_one_interval(&self) -> Result<()> {
        if self.volume.shutdown.wait(POLL_INTERVAL) {
            return Err(failed("the volume is being closed"));
        }
        self.interruption.check("the ejection")
    }

    /// Ends an earlier ejection, if there is one. Fails unless the disk is then reachable.
    fn return_to_service(&self) -> Result<()> {
        self.volume.registry.end_ejection(self.id);
        self.volume.replicator.probe_disk(self.id);
        self.require_reachable()
    }

    /// Brings the disk up to date, unless it is read-only, and ejects it.
    fn eject_gracefully(&self, path: &Path, progress: Progress<'_>) -> Result<()> {
        self.return_to_service()?;
        let spec = self.volume.registry.spec_of(self.id);
        let is_writable = spec.is_some_and(|spec| !spec.is_read_only());
        if !is_writable {
            return self.take_out_of_service(path, Ownership::Keep);
        }

        self.catch_up(progress)?;
        self.take_out_of_service(path, Ownership::Release)
    }

    /// Returns whether the disk was offline for so long (the *grace period*) that its replicas must
    /// be checked again, and that has not happened yet.
    fn needs_check_after_absence(&self) -> bool {
        self.volume.registry.backend_table().read().returned().contains(self.id)
    }

    /// Stores everything on the disk that was written before the call.
    fn catch_up(&self, progress: Progress<'_>) -> Result<()> {
        let Self { volume, id, .. } = *self;
        if !volume.checkpointer.await_backend(id) {
            let cause = volume.registry.write_refusal().or_else(|| self.last_error());
            return Err(self.catch_up_error(cause.as_deref().unwrap_or("it does not respond")));
        }

        while self.needs_check_after_absence() {
            let what =
                waiting_label(&format!("backend \"{id}\" is being checked after its absence"));
            progress(ProgressReport { what, done: 0, total: None });
            self.require_reachable()?;
            self.wait_one_interval()?;
        }

        for _ in 0..MAX_PASSES {
            let changes_before = volume.vfs.changes();
            volume.vfs.commit_all()?;
            self.copy_files(progress)?;
            // Record that the disk has all the data of the present state.
            volume.advance_whole_points();
            self.copy_metadata()?;
            if volume.vfs.changes() == changes_before {
                break;
            }
        }

        Ok(())
    }

    /// Uploads the files that the disk lacks. Fails if the uploads stall or any file remains.
    fn copy_files(&self, progress: Progress<'_>) -> Result<()> {
        let Self { volume, id, .. } = *self;
        let mut catch_up = CatchUp::new(&volume.replicator, id);
        let mut progressed_at = Instant::now();
        while !catch_up.is_finished() {
            let before = catch_up.done;
            catch_up.step()?;
            self.require_reachable()?;
            if catch_up.done > before || !volume.replicator.is_idle() {
                progressed_at = Instant::now();
            } else if progressed_at.elapsed() >= STALL_TIMEOUT {
                return Err(
                    self.catch_up_error("its uploads make no progress (see `cairn queue ls`)")
                );
            }

            if catch_up.is_waiting() {
                let stats = volume.namespace.stats();
                let stored = stats.backends.get(id).map_or(0, |(copies, _)| *copies);
                let what = format!("files stored on {id}{}", pace_suffix(volume.replicator.pace()));
                progress(ProgressReport {
                    what,
                    done: stored.min(stats.pins),
                    total: Some(stats.pins),
                });
                self.wait_one_interval()?;
            }
        }

        if catch_up.failed == 0 {
            return Ok(());
        }

        let likely_cause = self.likely_upload_failure();
        let cause =
            catch_up.error.or_else(|| self.last_error()).unwrap_or_else(|| likely_cause.to_owned());
        let files = counted(catch_up.failed, "file", "files");
        Err(self.catch_up_error(&format!("it lacks {files} ({cause})")))
    }

    /// Returns the likely reason why uploads to the disk fail without an error.
    fn likely_upload_failure(&self) -> &'static str {
        match self.volume.registry.locations().get(self.id) {
            Some(backend) if backend.paused => "its uploads are paused",
            Some(backend) if !backend.available => "it accepts no writes",
            _ => "it has too little space",
        }
    }

    /// Writes a checkpoint, and waits until the disk has it.
    fn copy_metadata(&self) -> Result<()> {
        // A file's *chain* lists its writes that are stored only in the journal. Release the chains
        // that a recovery no longer needs now. If that happened after the checkpoint, the disk
        // would miss the resulting change to the metadata.
        let chains = self.volume.namespace.chains.all();
        self.volume.vfs.release_chains(chains, ReleaseCause::Acknowledgement)?;

        let checkpointer = &self.volume.checkpointer;
        let sequence = checkpointer.write_local()?;
        let mut progressed_at = Instant::now();
        while checkpointer.sequence_held_by(self.id) < sequence {
            self.require_reachable()?;
            if checkpointer.is_uploading_to(self.id) {
                progressed_at = Instant::now();
            } else if progressed_at.elapsed() >= STALL_TIMEOUT {
                let cause = self.last_error();
                return Err(
                    self.catch_up_error(cause.as_deref().unwrap_or("it takes no checkpoint"))
                );
            }
            self.wait_one_interval()?;
        }
        Ok(())
    }

    /// Takes the backend out of service, and waits until this process has no open file below
    /// `path`.
    fn take_out_of_service(&self, path: &Path, ownership: Ownership) -> Result<()> {
        let Self { volume, id, .. } = *self;
        let marker = volume.registry.markers().get(id).copied();
        volume.registry.eject(id, Ejection::new(path.to_owned(), marker), |backend| {
            if ownership == Ownership::Release {
                volume.checkpointer.release_claim(id, backend);
            }
        });

        // The path of a disk that has failed cannot be resolved.
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let start = Instant::now();
        while has_open_files(&path)? {
            if start.elapsed() >= STALL_TIMEOUT {
                return Err(busy(format!(
                    "a call to backend \"{id}\" has not returned; check whether its disk is hung"
                )));
            }
            self.wait_one_interval()?;
        }

        Ok(())
    }
}

/// Returns whether this process has a descriptor below `dir`. Closing the registry's handle is not
/// enough, because cancelled calls and the recovery check have descriptors of their own.
fn has_open_files(dir: &Path) -> std::io::Result<bool> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        // The descriptor may have been closed since the listing.
        if entry?.path().read_link().is_ok_and(|target| target.starts_with(dir)) {
            return Ok(true);
        }
    }
    Ok(false)
}
