//! On-demand maintenance: recovering and probing backends, and repairing pins.
//!
//! Background threads do the same work periodically. These operations do it at once and on the
//! caller's thread, so that a command can report the result.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, BackendError, BackendSpec, ErrorKind, wrap};
use cairnfs_base::runtime::in_parallel;
use cairnfs_base::runtime::progress;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::BackendRecord;

use super::backend::status::BackendState;
use super::error::{ReplicationError, Result};
use super::machine::{MAX_PROBES_TO_RECOVER, Pace, SurveyCounts, VerificationCounts};
use super::replicator::Replicator;

/// Timeout for opening a backend.
const OPEN_DEADLINE: Duration = Duration::from_secs(10);
/// The number of rows at the head of the queue that [`Replicator::awaits_only_disks`] examines.
const QUEUE_SAMPLE: usize = 1024;

impl Replicator {
    /// Reopens a backend, probes it and refreshes its usage.
    fn reopen(&self, spec: &BackendSpec) -> Result<Arc<dyn Backend>> {
        let calls = &self.shared.calls;
        let owned_spec = spec.clone();
        let dir = self.shared.options.places_dir.clone();
        let opening = async {
            let registry = Arc::clone(&self.shared.registry);
            let open = move || registry.open(&owned_spec, dir.as_deref());
            let opened = calls.bridge.spawn_blocking(progress::inherit(open)).await;
            opened.map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?
        };

        let create = false;
        let deadline = spec.open_deadline(OPEN_DEADLINE, create);
        let opened = match calls.bridge.wait_unless_stalled(deadline, opening) {
            Ok(opened) => opened,
            Err(timeout) => {
                let message = format!("{timeout}; check whether the backend's disk is hanging");
                Err(BackendError::new(ErrorKind::Timeout, message))
            }
        };

        // Refuse a backend that was ejected, or that is an alias of another.
        let opened = self.shared.registry.admit(&spec.id, opened)?;
        let backend = wrap::for_spec(opened, calls.deadline, spec);
        calls.wait(backend.probe())?;
        if let Ok(usage) = calls.wait(backend.usage()) {
            self.shared.registry.set_usage(&spec.id, usage);
        }
        Ok(backend)
    }

    fn spec(&self, id: &BackendId) -> Result<BackendSpec> {
        let unknown = || BackendError::new(ErrorKind::NotFound, "the volume has no such backend");
        Ok(self.shared.registry.spec_of(id).ok_or_else(unknown)?)
    }

    /// Reopens and probes a backend that the user has declared healthy, and clears its failure
    /// history. Each of its replicas counts again once it has been verified.
    ///
    /// # Errors
    /// Returns `Backend` if the backend does not respond, or a metadata error.
    pub fn recover_backend(&self, id: &BackendId) -> Result<()> {
        let shared = &self.shared;
        shared.registry.end_ejection(id);
        let backend = self.reopen(&self.spec(id)?).inspect_err(|error| {
            if let ReplicationError::Backend(error) = error {
                shared.registry.failed_to_open(id, error);
            }
        })?;
        shared.registry.recovered(id, backend);
        self.persist_backend(id)?;
        self.rescan_all();
        Ok(())
    }

    /// Sets whether writes and deletions are forbidden on a backend.
    ///
    /// # Errors
    /// Fails if the setting cannot be persisted.
    pub fn set_read_only(&self, id: &BackendId, read_only: bool) -> Result<()> {
        let shared = &self.shared;
        shared.registry.set_read_only(id, read_only);
        self.persist_backend(id)?;
        if !read_only {
            // The backend may have been opened read-only.
            match self.reopen(&self.spec(id)?) {
                Ok(backend) => {
                    shared.registry.succeeded(id, Some(backend));
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        backend = %id,
                        "cannot reopen the backend for writing; will retry"
                    );
                }
            }
        }

        self.rescan_all();
        Ok(())
    }

    /// Persists a backend's record.
    pub(super) fn persist_backend(&self, id: &BackendId) -> Result<()> {
        let shared = &self.shared;
        let record: Option<BackendRecord> =
            shared.registry.backend_table().read().get(id).map(|member| member.record.clone());
        if record.is_some() {
            shared.namespace.set_backend_record(id, record.as_ref())?;
        }
        shared.namespace.engine().persist()?;
        Ok(())
    }

    /// Probes all unreachable backends in parallel. Returns when each has responded or timed out.
    pub fn probe_unreachable(&self) {
        let statuses = self.shared.registry.statuses();
        let unreachable = statuses.into_iter().filter(|status| status.state == BackendState::Down);
        let ids: Vec<BackendId> = unreachable.map(|status| status.id).collect();
        in_parallel(&ids, |id| self.probe_now(id));
    }

    /// Finds out now whether a directory's disk has been plugged in or unplugged.
    pub fn probe_disk(&self, id: &BackendId) {
        let registry = &self.shared.registry;
        // If the backend is in service, a request shows whether its disk is still there.
        if let Some(backend) = registry.get(id)
            && let Err(ReplicationError::Backend(error)) = self.shared.calls.wait(backend.usage())
        {
            registry.failed(id, &error);
        }

        // If it is out of service, its disk may have been plugged in again.
        if registry.get(id).is_none() {
            self.probe_now(id);
            if registry.get(id).is_some() {
                self.rescan_all();
            }
        }
    }

    /// Runs [`Self::probe_disk`] for each removable backend. Returns whether there is one.
    pub fn probe_removable_disks(&self) -> bool {
        let mut disks = self.shared.registry.specs();
        disks.retain(BackendSpec::is_removable);
        for disk in &disks {
            self.probe_disk(&disk.id);
        }
        !disks.is_empty()
    }

    /// Returns whether replication is held up only by removable disks that are unplugged. Failures
    /// on other backends are looked for in the first [`QUEUE_SAMPLE`] rows of the queue only.
    pub fn awaits_only_disks(&self) -> bool {
        let shared = &self.shared;
        if !shared.registry.awaits_only_disks() {
            return false;
        }

        let Ok(rows) = shared.namespace.queue_page(None, QUEUE_SAMPLE) else { return false };
        let mut failures = rows.iter().flat_map(|(_, row)| &row.tries);
        failures.all(|failure| shared.registry.is_unplugged(&failure.backend))
    }

    /// Reopens and probes a backend until it is back in service or a probe fails.
    pub fn probe_now(&self, id: &BackendId) {
        let Ok(spec) = self.spec(id) else { return };
        let registry = &self.shared.registry;
        // A backend that fails intermittently must pass up to `MAX_PROBES_TO_RECOVER` probes to
        // return.
        for _ in 0..MAX_PROBES_TO_RECOVER {
            match self.reopen(&spec) {
                Ok(backend) => registry.succeeded(id, Some(backend)),
                Err(ReplicationError::Backend(error)) => {
                    return registry.failed_to_open(id, &error);
                }
                // The other errors, such as a shutdown, say nothing about the backend.
                Err(_) => return,
            };

            if registry.get(id).is_some() {
                return;
            }
        }
    }

    /// Refreshes the space usage of every reachable backend. This also detects a backend that has
    /// disappeared.
    pub fn refresh_space_usage(&self) {
        let shared = &self.shared;
        in_parallel(&shared.registry.specs(), |spec| {
            let id = &spec.id;
            let Some((backend, cancelled_when_down)) = shared.registry.get_with_cancel(id) else {
                return;
            };
            match shared.calls.until(cancelled_when_down).wait(backend.usage()) {
                Ok(usage) => shared.registry.set_usage(id, usage),
                Err(ReplicationError::Backend(error)) => {
                    shared.registry.failed(id, &error);
                }
                Err(error) => {
                    tracing::debug!(%error, backend = %id, "cannot query the backend's space usage");
                }
            }
        });
    }

    /// Requests an immediate rescan of all pins and queue rows.
    pub fn rescan_all(&self) {
        self.shared.machine.request_sweep();
        self.shared.request_hurried_scan();
    }

    /// Returns how many of a location's replicas are verified.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn verification_counts(&self, id: &BackendId) -> Result<VerificationCounts> {
        Ok(self.shared.machine.verification_counts(id)?)
    }

    /// Checks the given pins and makes the queue rows of those that need repair due immediately.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read or updated.
    pub fn heal(&self, roots: &[Cid], counts: &mut SurveyCounts) -> Result<()> {
        Ok(self.shared.machine.heal(roots, counts)?)
    }

    /// Like [`Replicator::heal`], but changes nothing.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn survey(&self, roots: &[Cid], counts: &mut SurveyCounts) -> Result<()> {
        Ok(self.shared.machine.survey(roots, counts)?)
    }

    /// Returns the total upload rate in bytes per second and the estimated time to drain the queue,
    /// or `None` if a required rate has not been measured yet.
    #[must_use]
    pub fn pace(&self) -> Option<(u64, Duration)> {
        let paces = self.shared.machine.queues().lock().paces();
        let specs = self.shared.registry.specs();
        let queues: Vec<Pace> =
            specs.iter().filter_map(|spec| paces.get(&spec.id).copied()).collect();
        Pace::overall(&queues)
    }
}
