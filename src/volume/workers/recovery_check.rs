//! Checks that a recovery could start from each backend without this machine, and repairs what it
//! can. See `src/docs/design/recovery.md`.
//!
//! The check opens a second handle as `cairn recover` does, without the volume's pack index. That
//! reads the backend's marker file, its key files and its pack head. Then it reads the newest
//! manifest, and looks for the files that it lists. Only the manifest's own pack is indexed, so the
//! cost does not grow with the data.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::open::opens_by_listing_everything;
use cairnfs_backends::{Backend, BackendError, BackendSpec, ErrorKind};
use cairnfs_base::runtime::{Bridge, Clock, Next, Schedule, Worker, in_parallel};
use cairnfs_base::types::{BackendId, Cid, Timestamp, VolumeId};
use cairnfs_metadata::{MetadataError, Namespace, Note};
use cairnfs_replication::machine::apart;
use cairnfs_replication::{
    BackendCollector, Checkpointer, Registry, ReplicationError, read_newest_manifest,
};
use serde::{Deserialize, Serialize};

use super::attempts::Attempts;
use crate::backend::connect::open_reader;
use crate::backend::keys;
use crate::handle::Volume;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const ROUTINE_INTERVAL: Duration = Duration::from_hours(24);
/// A routine check waits this long, to leave the bandwidth to the first work of a mount.
const STARTUP_DELAY: Duration = Duration::from_mins(1);
/// The number of attempts to read the manifest, which a checkpoint or a compaction can move between
/// two requests.
const READ_ATTEMPTS: usize = 3;
/// The number of consecutive checks without a result that count as a failure.
const MAX_MISSES: u32 = 3;
const CALL_DEADLINE: Duration = Duration::from_mins(2);

/// The outcome of the checks of one backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckRecord {
    /// The URL that was checked, without `auth=`.
    url: String,
    /// When a check last passed.
    pub passed: Option<Timestamp>,
    /// The reason that the last check failed, if it did.
    pub problem: Option<String>,
    /// The number of consecutive checks that ended without a result, although the backend was up.
    #[serde(default)]
    misses: u32,
}

impl CheckRecord {
    pub fn load(namespace: &Namespace, id: &BackendId) -> Result<Self, MetadataError> {
        Ok(namespace.notes.read(&Note::RecoveryCheck(id))?.unwrap_or_default())
    }

    /// Stands for a record that could not be loaded.
    pub fn unreadable(error: &MetadataError) -> Self {
        Self { problem: Some(format!("its last check is unknown ({error})")), ..Self::default() }
    }

    /// Counts a check that ended without a result. A recovery would end in the same way, so a
    /// series of them is a failure.
    fn with_miss(mut self, error: &ReplicationError) -> Self {
        self.misses = self.misses.saturating_add(1);
        if self.misses >= MAX_MISSES && self.problem.is_none() {
            self.problem = Some(format!("{MAX_MISSES} checks in a row did not finish ({error})"));
        }
        self
    }
}

/// Runs the recovery checks of a volume's backends, and stores a [`CheckRecord`] for each.
pub struct RecoveryCheck {
    dir: PathBuf,
    volume: VolumeId,
    namespace: Arc<Namespace>,
    registry: Arc<Registry>,
    checkpointer: Arc<Checkpointer>,
    collector: Arc<BackendCollector>,
    bridge: Bridge,
    clock: Arc<dyn Clock>,
}

fn damaged(text: &str) -> ReplicationError {
    BackendError::new(ErrorKind::Corrupt, text).into()
}

fn is_transient(error: &ReplicationError) -> bool {
    match error {
        ReplicationError::Backend(error) => {
            matches!(error.kind, ErrorKind::Timeout | ErrorKind::Throttled)
        }
        other => matches!(other, ReplicationError::Io(_) | ReplicationError::ShuttingDown),
    }
}

impl RecoveryCheck {
    pub fn new(volume: &Volume) -> Self {
        Self {
            dir: volume.dir.clone(),
            volume: volume.identity.id,
            namespace: Arc::clone(&volume.namespace),
            registry: Arc::clone(&volume.registry),
            checkpointer: Arc::clone(&volume.checkpointer),
            collector: Arc::clone(&volume.collector),
            bridge: volume.bridge.clone(),
            clock: Arc::clone(&volume.clock),
        }
    }

    /// Starts the thread that checks each backend daily, after its URL has changed, and again after
    /// a check that did not pass.
    pub fn start(volume: &Volume) -> std::io::Result<()> {
        let check = Self::new(volume);
        let activity = volume.registry.activity().clone();
        let schedule = Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), activity);
        let started = Instant::now();
        let mut retries: HashMap<BackendId, Attempts> = HashMap::new();
        Worker::new("cairn-readiness").every(schedule, move || {
            let specs = check.registry.specs();
            retries.retain(|id, _| specs.iter().any(|spec| spec.id == *id));
            for spec in specs.iter().filter(|spec| check.checkable_handle(spec).is_some()) {
                if check.is_due(spec, started.elapsed() >= STARTUP_DELAY) {
                    retries.entry(spec.id.clone()).or_default().run(|| check.run(&spec.id));
                }
            }
            Next::Continue
        })
    }

    /// Returns whether a backend should be checked: its last check did not pass, its URL has
    /// changed, or, with `includes_routine`, the daily check is due.
    fn is_due(&self, spec: &BackendSpec, includes_routine: bool) -> bool {
        // The check replaces a record that cannot be read.
        let Ok(record) = CheckRecord::load(&self.namespace, &spec.id) else { return true };
        let is_old =
            record.passed.is_none_or(|passed| apart(passed, self.clock.now()) >= ROUTINE_INTERVAL);
        record.problem.is_some()
            || record.misses > 0
            || (record.passed.is_some() && record.url != spec.without_auth().url)
            || (is_old && includes_routine)
    }

    /// Returns the volume's own handle on a backend, if the backend is writable and this session
    /// has stored a checkpoint there. The others are not checked: `cairn status` reports them
    /// anyway.
    fn checkable_handle(&self, spec: &BackendSpec) -> Option<Arc<dyn Backend>> {
        let backend = self.registry.get(&spec.id)?;
        let writes = self.takes_writes(&backend);
        (writes && self.checkpointer.has_checkpoint_at(&spec.id)).then_some(backend)
    }

    fn takes_writes(&self, backend: &Arc<dyn Backend>) -> bool {
        self.registry.write_refusal().is_none() && !backend.capabilities().read_only
    }

    pub fn run_all(&self) {
        in_parallel(&self.registry.specs(), |spec| self.run(&spec.id));
    }

    /// Checks one backend, repairs it if need be, and records the outcome. Returns whether it
    /// passed.
    pub fn run(&self, id: &BackendId) -> bool {
        let specs = self.registry.specs();
        let Some(spec) = specs.iter().find(|spec| spec.id == *id) else { return false };
        let Some(own_handle) = self.checkable_handle(spec) else { return false };

        let mut outcome = self.read_with_retries(spec, &own_handle);
        if let Err(error) = &outcome
            && self.indicates_damage(id, &own_handle, error)
        {
            tracing::warn!(backend = %id, %error, "a recovery could not start; repairing the backend");
            if let Err(error) = self.repair(spec, &own_handle) {
                tracing::warn!(backend = %id, %error, "cannot repair the backend");
            }
            outcome = self.read_with_retries(spec, &own_handle);
        }

        let url = spec.without_auth().url;
        let previous = CheckRecord::load(&self.namespace, id)
            .unwrap_or_else(|error| CheckRecord::unreadable(&error));
        let is_up = || self.registry.reachable().iter().any(|(reachable, _)| reachable == id);
        let record = match &outcome {
            Ok(()) => CheckRecord { url, passed: Some(self.clock.now()), ..CheckRecord::default() },
            Err(ReplicationError::ShuttingDown) => return false,
            Err(error) if self.indicates_damage(id, &own_handle, error) => {
                CheckRecord { url, problem: Some(error.to_string()), misses: 0, ..previous }
            }
            Err(error) if is_transient(error) && is_up() => previous.with_miss(error),
            Err(error) => {
                tracing::debug!(backend = %id, %error, "cannot check whether a recovery could start");
                return false;
            }
        };
        if let Err(error) = self.namespace.notes.write(&Note::RecoveryCheck(id), &record) {
            tracing::error!(backend = %id, %error, "cannot record the recovery check");
            return false;
        }
        outcome.is_ok()
    }

    /// Returns whether an error is a fault of the stored data, rather than an outage or a slow
    /// connection. It probes the backend to tell them apart, and reports a failed probe to the
    /// registry, which tracks the backend's state.
    fn indicates_damage(
        &self,
        id: &BackendId,
        own_handle: &Arc<dyn Backend>,
        error: &ReplicationError,
    ) -> bool {
        if is_transient(error) {
            return false;
        }

        match self.bridge.wait_unless_stalled(CALL_DEADLINE, own_handle.probe()) {
            Ok(Err(error)) if error.kind != ErrorKind::Full => {
                self.registry.failed(id, &error);
                false
            }
            // The backend responds, so the error was due to its data. A stalled probe is an outage.
            probed => probed.is_ok(),
        }
    }

    fn read_with_retries(
        &self,
        spec: &BackendSpec,
        own_handle: &Arc<dyn Backend>,
    ) -> Result<(), ReplicationError> {
        for _ in 1..READ_ATTEMPTS {
            match self.read_as_recovery(spec, own_handle) {
                // The manifest may have been moved between two requests, so read it again.
                Err(ReplicationError::Backend(error)) if error.kind != ErrorKind::Timeout => {}
                result => return result,
            }
        }
        self.read_as_recovery(spec, own_handle)
    }

    /// Reads what a recovery would need first: the key files, the newest manifest and the pack
    /// head. `own_handle` is the volume's handle on the backend.
    fn read_as_recovery(
        &self,
        spec: &BackendSpec,
        own_handle: &Arc<dyn Backend>,
    ) -> Result<(), ReplicationError> {
        if spec.is_encrypted() && !keys::key_files(spec)?.is_complete() {
            return Err(damaged("a key file is missing or damaged"));
        }

        let scratch = tempfile::tempdir()?;
        let fresh_handle = if opens_by_listing_everything(&spec.url) {
            Arc::clone(own_handle)
        } else {
            let opened = open_reader(spec, scratch.path(), KeyStore::of_volume(&self.dir));
            opened.map_err(|failure| std::io::Error::other(failure.to_string()))??
        };

        let pack_of = |cid: &Cid| own_handle.pack_layout()?.pack_of(cid);
        let index_its_pack = |manifest: &Cid| {
            if !Arc::ptr_eq(&fresh_handle, own_handle) {
                if pack_of(manifest).is_none() {
                    // The volume's index may still be loading.
                    self.query_presence(own_handle, *manifest)?;
                }
                if let Some(layout) = fresh_handle.pack_layout() {
                    layout.index_only(pack_of(manifest));
                }
            }
            Ok(())
        };

        let head = read_newest_manifest(&fresh_handle, &self.volume, &self.bridge, index_its_pack)?;
        let head = head.ok_or_else(|| damaged("it has no checkpoint"))?;
        // A manifest outside the packs is read without the pack head.
        self.query_presence(&fresh_handle, head.cid)?;

        // Only the volume's own index knows the packs of these files.
        if !self.checkpointer.has_files_of(&head, own_handle)? {
            return Err(damaged("a file of its newest checkpoint is missing"));
        }
        Ok(())
    }

    /// Asks a backend about a block, which makes it load its pack head. Only errors matter.
    fn query_presence(&self, backend: &Arc<dyn Backend>, cid: Cid) -> Result<(), ReplicationError> {
        let found = self.bridge.wait_unless_stalled(CALL_DEADLINE, backend.presence(&[cid]));
        found.map_err(std::io::Error::other)??;
        Ok(())
    }

    /// Rewrites the backend's head and key files. If a recovery still could not start, compares the
    /// backend with the volume again and verifies its checkpoint.
    fn repair(
        &self,
        spec: &BackendSpec,
        own_handle: &Arc<dyn Backend>,
    ) -> Result<(), ReplicationError> {
        if spec.is_encrypted() {
            self.collector.reencrypt_step(&spec.id)?;
        } else if let Some(layout) = own_handle.pack_layout() {
            self.bridge
                .wait_unless_stalled(CALL_DEADLINE, layout.repair_head())
                .map_err(std::io::Error::other)??;
        } else if !self.takes_writes(own_handle) {
            // The session was fenced, or the backend set to read-only, during the check.
            return Err(std::io::Error::other("the backend takes no writes now").into());
        }

        if self.read_as_recovery(spec, own_handle).is_ok() {
            return Ok(());
        }

        self.checkpointer.schedule_recheck(&spec.id);
        self.checkpointer.reconcile_all(CALL_DEADLINE);
        self.checkpointer.verify_and_repair(&spec.id).map(drop)
    }
}
