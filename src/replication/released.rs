//! The names that public methods had in earlier releases. Each calls the method that replaced it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::alerts::alarms::AlarmKind;
use super::alerts::events::Events;
use super::backend::registry::Registry;
use super::cache::evictor::{CacheState, Evictor};
use super::checkpoint::checkpointer::Checkpointer;
use super::checkpoint::event_files::EventFiles;
use super::error::Result;
use super::fetch::fetcher::Wanted;
use super::fetch::replica_locations::ReplicaLocations;
use super::loss::Loss;
use super::machine::{
    BackendQueues, BackendTable, Candidate, Content, Health, Job, Locations, Machine, Moment,
    MonthlyUsage, Speed, Tick, VerificationCounts,
};
use super::replicator::Replicator;
use crate::metadata::{ContentRecord, EventLog, MetadataError};
use crate::types::{BackendId, Cid, Timestamp};

impl Replicator {
    /// The released name of [`Self::fetch_block`].
    pub fn bring(&self, wanted: Wanted) -> impl Future<Output = Result<Bytes>> + Send + use<> {
        self.fetch_block(wanted)
    }

    /// The released name of [`Self::replica_locations`].
    pub fn whereabouts(&self, root: &Cid) -> Result<ReplicaLocations> {
        self.replica_locations(root)
    }

    /// The released name of [`Self::rescan_all`].
    pub fn look_at_all(&self) {
        self.rescan_all();
    }

    /// The released name of [`Self::probe_unreachable`].
    pub fn ask_those_away(&self) {
        self.probe_unreachable();
    }

    /// The released name of [`Self::refresh_space_usage`].
    pub fn look_at_space(&self) {
        self.refresh_space_usage();
    }

    /// The released name of [`Self::verification_counts`].
    pub fn proven_at(&self, id: &BackendId) -> Result<VerificationCounts> {
        self.verification_counts(id)
    }
}

impl Registry {
    /// The released name of [`Self::backend_table`].
    pub fn fleet(&self) -> &Arc<RwLock<BackendTable>> {
        self.backend_table()
    }

    /// The released name of [`Self::writable_domain_count`].
    pub fn places_now(&self) -> usize {
        self.writable_domain_count()
    }
}

impl EventFiles {
    /// The released name of [`Self::synchronize`].
    pub fn bring(&self, log: &EventLog) {
        self.synchronize(log);
    }
}

impl Machine {
    /// The released name of [`Self::backend_table`].
    #[must_use]
    pub fn fleet(&self) -> &RwLock<BackendTable> {
        self.backend_table()
    }

    /// The released name of [`Self::queues`].
    #[must_use]
    pub fn lanes(&self) -> &Mutex<BackendQueues> {
        self.queues()
    }

    /// The released name of [`Self::locations`].
    #[must_use]
    pub fn places(&self) -> Arc<Locations> {
        self.locations()
    }

    /// The released name of [`Self::submit_and_audit`].
    pub fn ask_for(&self, roots: &[Cid]) {
        self.submit_and_audit(roots);
    }

    /// The released name of [`Self::request_jobs`].
    #[must_use]
    pub fn ask_for_proofs(
        &self,
        ids: &[BackendId],
        job: Job,
        content: (&Cid, &ContentRecord),
        watch: bool,
    ) -> bool {
        self.request_jobs(ids, job, content, watch)
    }

    /// The released name of [`Self::retry_verification`].
    pub fn look_again<'r>(&self, id: &BackendId, roots: impl IntoIterator<Item = &'r Cid>) {
        self.retry_verification(id, roots);
    }

    /// The released name of [`Self::queued_verifications`].
    #[must_use]
    pub fn proofs_waiting(&self) -> usize {
        self.queued_verifications()
    }

    /// The released name of [`Self::put_back_verifications`].
    pub fn put_back_proofs(&self, copies: Vec<(BackendId, Cid)>) {
        self.put_back_verifications(copies);
    }

    /// The released name of [`Self::take_verifications`].
    #[must_use]
    pub fn take_proofs(&self, limit: usize) -> Vec<(BackendId, Cid)> {
        self.take_verifications(limit)
    }

    /// The released name of [`Self::verification_counts`].
    pub fn proven_at(&self, id: &BackendId) -> Result<VerificationCounts, MetadataError> {
        self.verification_counts(id)
    }

    /// The released name of [`Self::tick`].
    pub fn turn(&self) -> Result<Tick, MetadataError> {
        self.tick()
    }
}

impl BackendTable {
    /// The released name of [`Self::locations`].
    #[must_use]
    pub fn places(&self) -> Arc<Locations> {
        self.locations()
    }

    /// The released name of [`Self::record_verification`].
    pub fn proven(&mut self, id: &BackendId, at: Timestamp) {
        self.record_verification(id, at);
    }

    /// The released name of [`Self::set_latest_verifications`].
    pub fn set_newest_proofs(&mut self, newest: BTreeMap<BackendId, Timestamp>) {
        self.set_latest_verifications(newest);
    }
}

impl Health {
    /// The released name of [`Self::record_read`].
    pub fn answered(&mut self, bytes: u64, took: Duration, now: Timestamp) {
        self.record_read(bytes, took, now);
    }

    /// The released name of [`Self::probes_to_recover`].
    #[must_use]
    pub fn answers_to_return(&self) -> u32 {
        self.probes_to_recover()
    }

    /// The released name of [`Self::record_verification`].
    pub fn proven(&mut self, at: Timestamp) {
        self.record_verification(at);
    }
}

impl Speed {
    /// The released name of [`Self::record_read`].
    pub fn answered(&mut self, bytes: u64, took: Duration, now: Timestamp) {
        self.record_read(bytes, took, now);
    }

    /// The released name of [`Self::read_count`].
    #[must_use]
    pub fn answers(&self) -> u64 {
        self.read_count()
    }
}

impl Checkpointer {
    /// The released name of [`Self::schedule_recheck`].
    pub fn doubt(&self, id: &BackendId) {
        self.schedule_recheck(id);
    }

    /// The released name of [`Self::last_repaired_file`].
    pub fn mended(&self) -> Option<PathBuf> {
        self.last_repaired_file()
    }

    /// The released name of [`Self::verify_and_repair`].
    pub fn prove(&self, id: &BackendId) -> Result<u64> {
        self.verify_and_repair(id)
    }

    /// The released name of [`Self::start_publishers`].
    pub fn serve_backends(self: &Arc<Self>) {
        self.start_publishers();
    }
}

impl BackendQueues {
    /// The released name of [`Self::backlog_of`].
    #[must_use]
    pub fn lane(&self, id: &BackendId) -> (usize, u64, f64) {
        self.backlog_of(id)
    }

    /// The released name of [`Self::scan_limit`].
    #[must_use]
    pub fn room(&self) -> usize {
        self.scan_limit()
    }
}

impl Evictor {
    /// The released name of [`Self::scan_usage`].
    pub fn look(&self) -> Result<CacheState> {
        self.scan_usage()
    }
}

impl Events {
    /// The released name of [`Self::mark_notified`].
    pub fn mark_told(&self, kind: AlarmKind, subject: &str) {
        self.mark_notified(kind, subject);
    }
}

impl Loss {
    /// The released name of [`Self::location`].
    #[must_use]
    pub fn place(&self, id: &BackendId) -> Option<&Candidate> {
        self.location(id)
    }
}

impl Content<'_> {
    /// The released name of [`Self::backends_to_verify_for_eviction`].
    #[must_use]
    pub fn proofs_to_evict(&self, moment: &Moment<'_>) -> Vec<BackendId> {
        self.backends_to_verify_for_eviction(moment)
    }
}

impl MonthlyUsage {
    /// The released name of [`Self::roll_over`].
    pub fn turn(&mut self, now: Timestamp) {
        self.roll_over(now);
    }
}
