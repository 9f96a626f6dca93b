//! The replication state machine: its state, its options and one scheduler tick.
//!
//! The [`Machine`] decides which replicas of each content to upload, verify or release. A scan
//! reads the durable queue for work that is due, and a sweep replans all contents.
//!
//! An executor drives the [`Machine`]. It calls [`Machine::tick`] to plan the work that is due,
//! takes tasks with [`Machine::take`], and reports their outcomes with [`Machine::record`]. The
//! sibling modules add the operations on the queue, on verification and on migrations.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairnfs_backends::Micros;
use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{ContentRecord, MetadataError, Namespace};
use parking_lot::{Mutex, RwLock};

use super::backend::table::BackendTable;
use super::migration_job::{ActiveMigrations, FinishedMigrations};
use super::planning::locations::Locations;
use super::planning::outcome::Outcome;
use super::planning::planner::Moment;
use super::queue::backend_queues::{BackendQueues, Taken};
use super::queue::verifications::{SampleSchedule, VerificationQueue};
use super::recent_audits::RecentAudits;
use super::sweep::Sweep;
use super::unread::ScrubLag;
use crate::policy::Policy;
use crate::policy::book::PolicyBook;

/// Maximum pending `submit_and_audit` requests. A caller that waits for a content repeats its
/// request.
const MAX_REQUESTED: usize = 16_384;

/// Limit on the exponent of the retry backoff, which keeps its factor from overflowing.
const MAX_BACKOFF_DOUBLINGS: u32 = 16;

/// Intervals and limits of the replication core and its executor.
#[derive(Debug, Clone)]
pub struct MachineOptions {
    /// Interval between probes of a healthy backend.
    pub probe_interval: Duration,
    /// Interval between probes of an unreachable backend.
    pub retry_interval: Duration,
    /// Maximum read rate of the scrub (the periodic verification of replicas), in bytes per second.
    pub scrub_bytes_per_second: u64,
    /// Initial and maximum retry delay for a content.
    pub backoff: (Duration, Duration),
    /// Maximum age of a verification that allows another replica to be released.
    pub proof_age: Duration,
    /// Maximum age of the last check of a replica that a deduplicated write relies on. An older
    /// replica is audited first.
    pub dedup_proof: Duration,
    /// Number of random contents verified at each location per day.
    pub sample_contents: usize,
    /// Interval between sweeps over all contents.
    pub check_interval: Duration,
    /// Interval between verifications of each replica.
    pub scrub_period: Duration,
    /// Monthly cost ceiling.
    pub cost_ceiling: Option<Micros>,
    /// Seed for backoff jitter and sampling.
    pub seed: u64,
}

impl Default for MachineOptions {
    fn default() -> Self {
        Self {
            probe_interval: Duration::from_mins(5),
            retry_interval: Duration::from_secs(5),
            scrub_bytes_per_second: 64 << 20,
            backoff: (Duration::from_secs(1), Duration::from_mins(5)),
            proof_age: Duration::from_hours(24),
            dedup_proof: Duration::from_hours(24 * 7),
            sample_contents: 64,
            check_interval: Duration::from_mins(15),
            scrub_period: Duration::from_hours(24 * 30),
            cost_ceiling: None,
            seed: 0,
        }
    }
}

/// Result of one scheduler tick.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tick {
    /// Whether a backend became usable, which makes waiting work due.
    pub back: bool,
    /// Backends whose replicas stopped counting.
    pub given_up: Vec<BackendId>,
    /// Whether more work is ready immediately.
    pub more: bool,
}

/// The values of [`BackendTable::epoch`] and [`BackendTable::losses`] at one time.
#[derive(Clone, Copy, PartialEq, Eq)]
struct TableCounters {
    /// Increases when more work may have become possible.
    epoch: u64,
    /// Increases when some replicas may have stopped counting.
    losses: u64,
}

impl TableCounters {
    fn read(table: &BackendTable) -> Self {
        Self { epoch: table.epoch(), losses: table.losses() }
    }
}

/// The replication state machine.
pub struct Machine {
    /// The volume's metadata, which has the content records and the durable queue.
    pub(super) namespace: Arc<Namespace>,
    /// The settings and health of each backend.
    pub(super) backend_table: Arc<RwLock<BackendTable>>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) options: RwLock<Arc<MachineOptions>>,
    /// The replication policies to which content records refer.
    pub(super) policies: Arc<PolicyBook>,
    pub(super) queues: Mutex<BackendQueues>,
    pub(super) sweep: Mutex<Sweep>,
    pub(super) verifications: Mutex<VerificationQueue>,
    pub(super) recent_audits: Mutex<RecentAudits>,
    /// How far the scrub of each backend was behind at the last sweep.
    pub(super) scrub_lags: Mutex<BTreeMap<BackendId, ScrubLag>>,
    /// Whether a sweep has ended since [`Machine::take_new_scrub_lags`] was last called.
    pub(super) has_new_scrub_lags: AtomicBool,
    pub(super) migrations: Mutex<ActiveMigrations>,
    /// The reports of the most recently finished migration jobs.
    pub(super) ended: Mutex<FinishedMigrations>,
    /// Held while the migration jobs are advanced, so that none starts or ends meanwhile.
    pub(super) stepping: Mutex<()>,
    /// The seeded source of backoff jitter and samples.
    pub(super) random: Mutex<fastrand::Rng>,
    /// Contents passed to [`Machine::submit_and_audit`] since they were last planned.
    pub(super) requested: Mutex<HashSet<Cid>>,
    /// When each location's next random sample of replicas is to be verified.
    pub(super) samples: Mutex<SampleSchedule>,
    /// The backend table's epoch and loss counters at the last tick.
    last_counters: Mutex<TableCounters>,
    /// Outcomes of the contents that a caller is watching.
    pub(super) watched: Mutex<HashMap<Cid, Vec<(BackendId, Outcome)>>>,
    /// Serializes the transactions that update content records, which would otherwise conflict.
    pub(super) recording: Mutex<()>,
    /// Ensures that backend records and placement rules are written in the order in which they
    /// changed.
    pub(super) saving: Mutex<()>,
    /// Whether a file has been committed since the last tick.
    pub(super) has_new_writes: AtomicBool,
    /// Set by [`Machine::stop`].
    pub(super) stopped: AtomicBool,
}

impl Machine {
    /// Creates the state machine. All queue rows are due immediately, because a backend may have
    /// appeared while replication was not running.
    #[must_use]
    pub fn new(
        namespace: Arc<Namespace>,
        backend_table: Arc<RwLock<BackendTable>>,
        clock: Arc<dyn Clock>,
        options: MachineOptions,
        policies: Arc<PolicyBook>,
    ) -> Self {
        let seed = options.seed;
        let counters = {
            let mut backend_table = backend_table.write();
            backend_table.set_ceiling(options.cost_ceiling);
            backend_table.set_held(&namespace.holdings.stored_per_backend());
            TableCounters::read(&backend_table)
        };

        let mut queues = BackendQueues::default();
        queues.request_hurried_scan();
        Self {
            namespace,
            backend_table,
            clock,
            options: RwLock::new(Arc::new(options)),
            policies,
            queues: Mutex::new(queues),
            sweep: Mutex::default(),
            verifications: Mutex::default(),
            recent_audits: Mutex::default(),
            scrub_lags: Mutex::default(),
            has_new_scrub_lags: AtomicBool::new(false),
            migrations: Mutex::default(),
            ended: Mutex::default(),
            stepping: Mutex::default(),
            random: Mutex::new(fastrand::Rng::with_seed(seed)),
            requested: Mutex::default(),
            samples: Mutex::default(),
            last_counters: Mutex::new(counters),
            watched: Mutex::default(),
            recording: Mutex::default(),
            saving: Mutex::default(),
            has_new_writes: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
        }
    }

    /// Returns the backend table.
    #[must_use]
    pub fn backend_table(&self) -> &RwLock<BackendTable> {
        &self.backend_table
    }

    /// Returns the in-memory window of the queue.
    #[must_use]
    pub fn queues(&self) -> &Mutex<BackendQueues> {
        &self.queues
    }

    /// Returns the current options.
    #[must_use]
    pub fn options(&self) -> Arc<MachineOptions> {
        Arc::clone(&self.options.read())
    }

    /// Changes the options and the grace period for unreachable backends. Requests a sweep and a
    /// scan to find the work that becomes due.
    pub fn set_options(&self, grace: Duration, change: impl FnOnce(&mut MachineOptions)) {
        let mut options = MachineOptions::clone(&self.options());
        change(&mut options);
        {
            let mut backend_table = self.backend_table.write();
            backend_table.set_grace(grace);
            backend_table.set_ceiling(options.cost_ceiling);
        }

        *self.options.write() = Arc::new(options);
        self.request_sweep();
        self.queues.lock().request_regular_scan();
    }

    /// Marks the backends that have been unreachable for at least `grace` as presumed lost. Lets a
    /// caller force re-replication when automatic healing is off.
    pub fn give_up(&self, grace: Duration) {
        self.backend_table.write().give_up(grace, self.clock.now());
        self.request_sweep();
    }

    /// Interrupts long-running scans.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Returns a snapshot of all locations.
    #[must_use]
    pub fn locations(&self) -> Arc<Locations> {
        self.backend_table.read().locations()
    }

    /// Returns the planning environment for `locations` at the current time.
    #[must_use]
    pub fn moment<'m>(&self, locations: &'m Locations) -> Moment<'m> {
        Moment { places: locations, now: self.clock.now(), proof_age: self.options().proof_age }
    }

    /// Returns a content's effective policy.
    #[must_use]
    pub fn policy_of(&self, record: &ContentRecord) -> Arc<Policy> {
        self.policies.of(&record.policies)
    }

    /// Submits contents that were just written or that a caller is waiting for. Their replicas are
    /// audited if they have not been checked recently.
    pub fn submit_and_audit(&self, roots: &[Cid]) {
        {
            let mut requested = self.requested.lock();
            let capacity = MAX_REQUESTED.saturating_sub(requested.len());
            requested.extend(roots.iter().take(capacity));
        }
        self.submit(roots);
    }

    /// Submits contents for planning, because their rows are new or should not wait for a scan.
    pub fn submit(&self, roots: &[Cid]) {
        self.queues.lock().submit(roots);
    }

    /// Runs one scheduler tick: handles backend state changes, plans submitted and due contents,
    /// and advances the sweep.
    ///
    /// # Errors
    /// Fails on a metadata error; the work remains due.
    pub fn tick(&self) -> Result<Tick, MetadataError> {
        let now = self.clock.now();
        let held = self.namespace.holdings.stored_per_backend();
        let mut backend_table = self.backend_table.write();
        backend_table.set_held(&held);
        let given_up = backend_table.tick(now);
        let counters = TableCounters::read(&backend_table);
        drop(backend_table);

        self.save_backends()?;
        self.save_placement()?;
        let locations = self.locations();
        let exists = |id: &BackendId| id.is_local() || locations.number(id).is_some();
        self.queues.lock().forget_all_but(exists);

        let mut tick = Tick { given_up, ..Tick::default() };
        let previous = std::mem::replace(&mut *self.last_counters.lock(), counters);
        if previous.epoch != counters.epoch {
            tick.back = true;
            self.queues.lock().request_hurried_scan();
        }
        if previous != counters {
            self.request_sweep();
        }
        // A snapshot or a restore can add queue rows without submitting their contents.
        if self.namespace.catalog.take_requeued() {
            self.queues.lock().request_regular_scan();
        }

        // Planning is marked as finished even if it fails.
        let planned = self.plan_due();
        self.queues.lock().planned();
        planned?;

        self.sample(now)?;
        // Each step runs only if the earlier ones have no more work.
        tick.more =
            self.sweep_page()? || self.search_verifications()? || self.queues.lock().has_incoming();
        Ok(tick)
    }

    /// Persists the backend records that changed.
    pub(super) fn save_backends(&self) -> Result<(), MetadataError> {
        let _saving = self.saving.lock();
        let unsaved = self.backend_table.write().take_unsaved();
        for (id, record) in unsaved {
            self.namespace.set_backend_record(&id, Some(&record))?;
        }
        Ok(())
    }

    /// Takes the next tasks for one of a backend's workers.
    #[must_use]
    pub fn take(&self, id: &BackendId, worker: usize) -> Taken {
        let now = self.clock.now();
        self.queues.lock().take(id, worker, now)
    }

    /// Records that a worker finished a batch, successfully or not. Returns true if any of its
    /// contents must be replanned.
    pub fn finished(&self, id: &BackendId, roots: &[Cid]) -> bool {
        self.queues.lock().done(id, roots)
    }

    /// Returns the retry delay: capped exponential backoff with jitter.
    pub(super) fn backoff(&self, attempts: u32) -> Duration {
        let (first, longest) = self.options().backoff;
        let doublings = attempts.saturating_sub(1).min(MAX_BACKOFF_DOUBLINGS);
        let bound = first.saturating_mul(1 << doublings).min(longest);
        // The jitter picks a delay between half of the bound and all of it.
        bound.mul_f64(0.5 + self.random.lock().f64() / 2.0)
    }
}
