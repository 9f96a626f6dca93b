//! Replicates sealed event files to the backends, and restores them.
//!
//! On a backend, each event file is stored as a DAG under the name
//! `volumes/<volume>/events-<first>-<last>`. The events that are not sealed yet, roughly the last
//! day's, reach a backend only through the checkpoint.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::{Backend, BackendError, ErrorKind};
use cairnfs_base::runtime::{Bridge, Shutdown};
use cairnfs_base::types::{BackendId, Cid, VolumeId, cid};
use cairnfs_metadata::checkpoint::{Manifest, Table, load_events};
use cairnfs_metadata::{EventFile, EventLog, Namespace, check_event_file, check_events_of};
use parking_lot::Mutex;

use super::transfer::{Source, upload};
use crate::backend::registry::Registry;
use crate::error::{ReplicationError, Result};

/// Maximum time for which a backend call may make no progress.
const CALL_DEADLINE: Duration = Duration::from_mins(2);
/// Delay before a failed backend is retried.
const RETRY_PAUSE: Duration = Duration::from_mins(1);

/// Uploads sealed event files to every backend and deletes the names of expired ones.
pub struct EventFiles {
    registry: Arc<Registry>,
    bridge: Bridge,
    shutdown: Shutdown,
    volume: VolumeId,
    state: Mutex<HashMap<BackendId, SyncState>>,
}

/// The result of the last synchronization with a backend.
enum SyncState {
    /// The backend holds exactly these files.
    Has(Vec<EventFile>),
    /// The last attempt failed at this time.
    Failed(Instant),
}

/// Returns the common prefix of the names of a volume's event files on a backend.
pub(crate) fn prefix(volume: &VolumeId) -> String {
    format!("volumes/{volume}/events-")
}

fn name_of(volume: &VolumeId, file: &EventFile) -> String {
    format!("{}{:020}-{:020}", prefix(volume), file.first, file.last)
}

/// Parses the output of [`name_of`]. The size of the file is unknown, and is set to 0.
fn parse_name(volume: &VolumeId, name: &str) -> Option<EventFile> {
    let rest = name.strip_prefix(&prefix(volume))?;
    EventFile::from_name(&format!("events-{rest}.parquet"), 0)
}

impl EventFiles {
    /// Creates an uploader for the event files of `volume`.
    #[must_use]
    pub fn new(
        registry: Arc<Registry>,
        bridge: Bridge,
        shutdown: Shutdown,
        volume: VolumeId,
    ) -> Self {
        Self { registry, bridge, shutdown, volume, state: Mutex::default() }
    }

    /// Synchronizes each reachable backend once, skipping those known to be up to date.
    pub fn synchronize(&self, log: &EventLog) {
        if self.registry.write_refusal().is_some() {
            return;
        }

        let files = log.files();
        let ids: Vec<BackendId> = self.registry.specs().into_iter().map(|spec| spec.id).collect();
        self.state.lock().retain(|id, _| ids.contains(id));
        for id in ids {
            if !self.is_due(&id, &files) {
                continue;
            }

            let Some(backend) = self.registry.get(&id) else { continue };
            if backend.capabilities().read_only || self.shutdown.is_triggered() {
                continue;
            }

            let tracker = self.registry.tracker(&id);
            let _upload = tracker.as_ref().map(|tracker| tracker.upload());
            let state = match self.upload_to(&backend, log.dir(), &files) {
                Ok(()) => SyncState::Has(files.clone()),
                Err(error) => {
                    tracing::warn!(%error, backend = %id, "cannot upload event files; will retry");
                    SyncState::Failed(Instant::now())
                }
            };
            self.state.lock().insert(id, state);
        }
    }

    /// Returns whether a backend may lack some of `files` or hold others, and is not waiting for a
    /// retry.
    fn is_due(&self, id: &BackendId, files: &[EventFile]) -> bool {
        match self.state.lock().get(id) {
            None => !files.is_empty(),
            Some(SyncState::Has(stored)) => stored != files,
            Some(SyncState::Failed(failed_at)) => failed_at.elapsed() >= RETRY_PAUSE,
        }
    }

    fn call<T>(&self, future: impl Future<Output = Result<T, BackendError>>) -> Result<T> {
        match self.bridge.wait_unless_stalled(CALL_DEADLINE, future) {
            Ok(result) => Ok(result?),
            Err(error) => Err(BackendError::new(ErrorKind::Timeout, error.to_string()).into()),
        }
    }

    /// Uploads those of `files` that the backend lacks, and deletes the names of expired files.
    fn upload_to(&self, backend: &Arc<dyn Backend>, dir: &Path, files: &[EventFile]) -> Result<()> {
        let names = self.call(backend.names(&prefix(&self.volume)))?;
        // A name that cannot be read is listed with the CID of nothing. Its file is uploaded again.
        let intact = names.iter().filter(|(_, root)| *root != cid::of_nothing());
        let uploaded: BTreeSet<&str> = intact.map(|(name, _)| name.as_str()).collect();
        for file in files {
            let name = name_of(&self.volume, file);
            if uploaded.contains(name.as_str()) {
                continue;
            }
            if self.shutdown.is_triggered() {
                return Err(ReplicationError::ShuttingDown);
            }

            let path = dir.join(file.name());
            if let Err(error) = check_event_file(&path) {
                // The file has just expired, or it is damaged and must not be replicated.
                tracing::warn!(%error, "cannot read an event file; skipping its upload");
                continue;
            }

            let root = upload(&self.bridge, backend, &path)?;
            self.call(backend.put_name(&name, &root))?;
        }

        // Files older than the oldest local one have expired by age or size.
        let Some(first) = files.first().map(|file| file.first) else { return Ok(()) };
        let is_expired =
            |name: &str| parse_name(&self.volume, name).is_some_and(|file| file.last < first);
        for (name, _) in names.iter().filter(|(name, _)| is_expired(name)) {
            Source { backend, bridge: &self.bridge }.discard_name(name)?;
        }
        Ok(())
    }
}

/// Restores the events of a newly recovered volume. Downloads its event files into `dir`, and loads
/// the events that no file contains from the checkpoint in the folder `checkpoints`. Damaged files
/// are logged and skipped, because events are not part of the filesystem state.
///
/// # Errors
/// Returns `Io` on a file error, or `Metadata` if the engine fails.
pub fn recover_events(
    backend: &Arc<dyn Backend>,
    manifest: &Manifest,
    (checkpoints, dir): (&Path, &Path),
    namespace: &Namespace,
    bridge: &Bridge,
) -> Result<()> {
    fs::create_dir_all(dir)?;
    let source = Source { backend, bridge };
    let mut first_unsealed = 0;
    let names = source.call(backend.names(&prefix(&manifest.volume)));
    let names = names.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot list the backend's event files; recovering without them");
        Vec::new()
    });

    for (name, root) in names {
        let Some(file) = parse_name(&manifest.volume, &name) else { continue };
        match download(&source, &root, dir, &file) {
            Ok(()) => first_unsealed = first_unsealed.max(file.last.saturating_add(1)),
            Err(error) => {
                tracing::warn!(name, %error, "cannot download an event file; skipping it");
            }
        }
    }

    load_checkpoint_events(manifest, checkpoints, first_unsealed, namespace)
}

/// Loads the events of a checkpoint from number `first_unsealed` on. Event files hold the rest.
pub fn load_checkpoint_events(
    manifest: &Manifest,
    checkpoints: &Path,
    first_unsealed: u64,
    namespace: &Namespace,
) -> Result<()> {
    let base = checkpoints.join(format!("base-{:012}", manifest.base.sequence));
    let table = manifest.base.files.iter().find(|file| file.table == Table::Events.name());
    if table.is_some_and(|file| !checkpoints.join(Manifest::local_name(file)).exists()) {
        // The recovery has skipped the base's table of events, so there are none to load.
        namespace.load_events(first_unsealed, &mut std::iter::empty())?;
        return Ok(());
    }

    let deltas: Vec<_> =
        manifest.deltas.iter().map(|file| checkpoints.join(Manifest::local_name(file))).collect();
    // A base may contain events that are already in a file; those rows are skipped.
    namespace.load_events(first_unsealed, &mut load_events(&base, deltas)?)?;
    Ok(())
}

/// Replaces an event file in `dir` with the first intact copy found on a backend, and returns that
/// backend. The local file is kept if no backend has one.
///
/// # Errors
/// Returns the error from the last backend tried, or `NotFound` if none is reachable.
pub fn repair_event_file(
    registry: &Registry,
    bridge: &Bridge,
    volume: &VolumeId,
    (dir, file): (&Path, &EventFile),
) -> Result<BackendId> {
    let mut last_error = None;
    for id in registry.specs().into_iter().map(|spec| spec.id) {
        let Some(backend) = registry.get(&id) else { continue };
        let source = Source { backend: &backend, bridge };
        let found = source.call(backend.names(&name_of(volume, file)));
        let downloaded = found.and_then(|names| match names.first() {
            Some((_, root)) => download(&source, root, dir, file),
            None => Err(missing(file)),
        });
        match downloaded {
            Ok(()) => return Ok(id),
            Err(error) => last_error = Some(error),
        }
    }

    Err(last_error.unwrap_or_else(|| missing(file)))
}

fn missing(file: &EventFile) -> ReplicationError {
    let text = format!("no reachable backend has {}", file.name());
    BackendError::new(ErrorKind::NotFound, text).into()
}

/// Downloads an event file into `dir`. It replaces a local file only after it has been verified.
fn download(source: &Source<'_>, root: &Cid, dir: &Path, file: &EventFile) -> Result<()> {
    let path = dir.join(file.name());
    let temporary = path.with_extension("parquet.tmp");
    source.whole_file(root, &temporary)?;
    if let Err(error) = check_events_of(&temporary, file) {
        fs::remove_file(&temporary)?;
        return Err(error.into());
    }
    fs::rename(&temporary, &path)?;

    // Sync the directory to make the rename durable.
    fs::File::open(dir)?.sync_all()?;
    Ok(())
}
