//! One backend of the registry: its handle, and the wrappers around it.
//!
//! A call passes through these wrappers, in order:
//!
//! 1. The GC tracker, which tells garbage collection about the blocks that are in use.
//! 2. The write gate, which refuses writes if this session (mount) does not own the volume.
//! 3. The read-only switch, which the user sets. It is also on for a withheld backend.
//! 4. The meter, which counts billable usage.
//!
//! Uploads of file data use a second handle, which applies the rate limit first.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use cairnfs_backends::wrap::{Meter, ReadOnly, Spending, Wrapped};
use cairnfs_backends::{
    Backend, BackendError, BackendSpec, Condition, ErrorKind, JournalStore, kind_named,
};
use cairnfs_base::runtime::{Cancel, TransferWindow};
use cairnfs_base::types::Timestamp;
use parking_lot::RwLock;
use tokio::sync::Semaphore;
use uuid::Uuid;

use super::ejection::Ejection;
use super::write_gate::{GateState, WriteGate};
use crate::gc::tracker::Tracker;
use crate::machine::{BackendTable, Facts};
use crate::send::throttle::Throttle;
use crate::send::upload_limit::UploadLimit;

/// Prefetches are held back so that the reads in flight from one backend end in about this time.
const DOWNLOAD_TIME: Duration = Duration::from_secs(5);

/// The registry's state of one backend. Its limits and counters outlive the handle, which is
/// replaced whenever the backend is reopened.
pub(super) struct Entry {
    /// The backend's name and URL, which includes its settings.
    pub spec: BackendSpec,
    /// The open backend, wrapped in the meter, read-only switch, write gate and GC tracker.
    pub backend: Option<Arc<dyn Backend>>,
    /// `backend` with the upload rate limit applied.
    pub paced: Option<Arc<dyn Backend>>,
    /// The state of that rate limit.
    pub upload_limit: Arc<UploadLimit>,
    /// Coordinates uploads with garbage collection.
    pub tracker: Arc<Tracker>,
    /// Counts billable usage.
    pub meter: Arc<Meter>,
    /// Cancelled when the backend goes down, and replaced when it recovers.
    pub down: Cancel,
    /// Set while the user has made the backend read-only, or it is withheld.
    pub is_read_only: Arc<AtomicBool>,
    /// Number of reads in flight.
    pub reads_in_flight: Arc<AtomicU32>,
    /// Limits prefetches to three quarters of the backend's concurrent calls (`wrap::standard`), so
    /// that other calls need not queue behind them.
    pub prefetch_permits: Arc<Semaphore>,
    /// Holds prefetches back while the link is busy.
    pub downloads: Arc<TransferWindow>,
    /// Whether this session may write. All backends share it.
    pub gate: Arc<GateState>,
    /// The id in the backend's *marker* when it was last open. The marker is a small object that
    /// identifies the storage, whatever URL leads to it.
    pub marker: Option<Uuid>,
    /// Whether the backend is of a kind whose writes wait for confirmation by a blockchain.
    pub confirms_slowly: bool,
    /// Cancelling this fails every further call through the current handle.
    pub revoked: Cancel,
    /// Present while the backend's disk is ejected, and must not be opened.
    pub ejection: Option<Arc<Ejection>>,
}

impl Entry {
    pub fn new(spec: BackendSpec, is_read_only: bool, gate: Arc<GateState>) -> Self {
        let entry = Self {
            spec,
            backend: None,
            paced: None,
            upload_limit: Arc::default(),
            tracker: Arc::default(),
            meter: Arc::default(),
            down: Cancel::default(),
            is_read_only: Arc::default(),
            reads_in_flight: Arc::default(),
            prefetch_permits: Arc::new(Semaphore::new(1)),
            downloads: TransferWindow::with_slow_start(DOWNLOAD_TIME),
            gate,
            marker: None,
            confirms_slowly: false,
            revoked: Cancel::default(),
            ejection: None,
        };
        entry.set_read_only(is_read_only);
        entry
    }

    /// Sets the read-only switch from the user's flag and the present URL.
    pub fn set_read_only(&self, is_read_only: bool) {
        self.is_read_only.store(is_read_only || self.spec.is_withheld(), Ordering::Release);
    }

    /// Replaces the URL, which may withhold the backend or end that.
    pub fn set_spec(&mut self, spec: BackendSpec, backend_table: &BackendTable) {
        let member = backend_table.get(&spec.id);
        self.spec = spec;
        self.set_read_only(member.is_some_and(|member| member.record.read_only));
    }

    /// Records why the backend could not be opened. The handle of an absent disk is dropped,
    /// because it would keep that disk's filesystem in use.
    pub fn note_open_failure(
        &mut self,
        error: &BackendError,
        backend_table: &mut BackendTable,
        now: Timestamp,
    ) {
        let is_absent = Condition::Unplugged.is_cause_of(error);
        if is_absent {
            self.backend = None;
            self.paced = None;
            self.down.cancel();
        }
        backend_table.set_absent(&self.spec.id, is_absent, now);
    }

    /// Returns the spec to open the backend with, made read-only if writes are forbidden.
    pub fn effective_spec(&self) -> BackendSpec {
        let forbids_writes =
            self.is_read_only.load(Ordering::Acquire) || self.gate.refusal().is_some();
        if forbids_writes { self.spec.read_only() } else { self.spec.clone() }
    }

    /// Returns the properties of an open backend that the backend table records.
    pub fn facts(&self, backend: &dyn Backend) -> Facts {
        let capabilities = backend.capabilities();
        // A session without ownership opens all backends read-only, which says nothing about them.
        let is_forced_read_only = self.gate.refusal().is_some() && !self.spec.is_read_only();
        Facts {
            kind: backend.kind().to_owned(),
            domain: capabilities.failure_domain,
            durable: capabilities.durable,
            read_only: capabilities.read_only && !is_forced_read_only,
        }
    }

    /// Installs an opened backend, or records why it failed to open. `locked_table` is the caller's
    /// write guard on `backend_table`.
    pub fn install(
        &mut self,
        backend: Result<Arc<dyn Backend>, BackendError>,
        backend_table: &Arc<RwLock<BackendTable>>,
        locked_table: &mut BackendTable,
        now: Timestamp,
    ) {
        match backend {
            Ok(backend) => {
                locked_table.opened(&self.spec.id, self.facts(backend.as_ref()), now);
                self.opened(backend, backend_table);
                // The backend has recovered, so new calls need an uncancelled token.
                if self.down.is_cancelled() {
                    self.down = Cancel::default();
                }
            }
            Err(error) => {
                locked_table.failed(&self.spec.id, &classify_open_error(&error), now);
                self.note_open_failure(&error, locked_table, now);
            }
        }
    }

    /// Puts the wrappers around a backend that has just been opened, and makes it the current
    /// handle.
    pub fn opened(&mut self, backend: Arc<dyn Backend>, backend_table: &Arc<RwLock<BackendTable>>) {
        // In a cluster, tie the backend's writes to this leader's election term, so that a storage
        // node can refuse them once it has seen a later leader.
        if let Some(voter) = backend.journal().and_then(JournalStore::voter)
            && let Some(term) = self.gate.term.get()
        {
            voter.bind(*term);
        }

        self.confirms_slowly =
            kind_named(backend.kind()).is_some_and(|kind| !kind.confirmation_time.is_zero());

        // The backend's limiter admits twice `parallel_puts` calls, of which this is three
        // quarters.
        let prefetches = backend.capabilities().parallel_puts.max(1) * 3 / 2;
        self.prefetch_permits = Arc::new(Semaphore::new(prefetches));

        // The wrappers are applied from the innermost to the outermost.
        let is_read_only = Arc::clone(&self.is_read_only);
        let metered = Arc::new(Wrapped::new(backend, Spending::new(Arc::clone(&self.meter))));
        let switched = Arc::new(Wrapped::new(metered, ReadOnly::new(is_read_only)));
        self.revoked = Cancel::default();
        let gate = WriteGate { state: Arc::clone(&self.gate), revoked: self.revoked.clone() };
        let gated = Arc::new(Wrapped::new(switched, gate));
        self.marker = gated.id();
        self.backend = Some(self.tracker.wrap(gated));
        self.renew_paced(backend_table);
    }

    /// Replaces the rate-limited handle. Senders cache which subtrees a backend has per handle, so
    /// this also clears that cache.
    pub fn renew_paced(&mut self, backend_table: &Arc<RwLock<BackendTable>>) {
        self.paced = self.backend.as_ref().map(|backend| {
            let limit = Arc::clone(&self.upload_limit);
            let throttle =
                Throttle::new(&self.spec, backend.as_ref(), Arc::clone(backend_table), limit);
            Arc::new(Wrapped::new(Arc::clone(backend), throttle)) as Arc<dyn Backend>
        });
    }
}

/// Returns the error to record for a backend that failed to open.
///
/// `Denied`, `ReadOnly` and `Full` would suggest that the backend can still be read. One that is
/// not open cannot, so these kinds become `Unavailable`.
pub(super) fn classify_open_error(error: &BackendError) -> BackendError {
    let implies_readable =
        matches!(error.kind, ErrorKind::Denied | ErrorKind::ReadOnly | ErrorKind::Full);
    let kind = if implies_readable { ErrorKind::Unavailable } else { error.kind };
    BackendError { kind, retry_after_ms: None, ..error.duplicate() }
}
