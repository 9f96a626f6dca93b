//! Runs garbage collection passes over the backends of a volume.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::condemned::Condemned;
use super::mark::Mark;
use super::sweep::{Owners, Sweep};
use super::tracker::Tracker;
use crate::backends::{Backend, ErrorKind};
use crate::content::{inline_block, parse_node};
use crate::metadata::ContentRecord;
use crate::metadata::checkpoint::Manifest;
use crate::replication::checkpoint::checkpointer::Checkpointer;
use crate::replication::checkpoint::event_files;
use crate::replication::checkpoint::transfer::Source;
use crate::replication::error::ReplicationError;
use crate::replication::history::{manifest_names, manifest_prefix, volume_of};
use crate::replication::machine::Content;
use crate::replication::ownership::claim_prefix;
use crate::replication::replicator::Replicator;
use crate::replication::send::executor;
use crate::replication::shared::Shared;
use crate::runtime::failpoint;
use crate::types::{BackendId, Cid, VolumeId, cid};

/// Blocks on a page of a listing.
const PAGE: usize = 1000;

/// Contents with a copy to collect that one pass takes up; the others stay marked.
const MAX_RELEASED: usize = 4096;

/// Contents that other places are asked for at a time.
const CONFIRM_BATCH: usize = 256;

/// How long files of the metadata on their way are waited for.
const UPLOAD_DEADLINE: Duration = Duration::from_secs(30);

/// How long the checkpoint is waited for.
const CHECKPOINT_DEADLINE: Duration = Duration::from_mins(2);

/// Between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What a pass over one backend found and did.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collected {
    /// Blocks that were listed.
    pub listed_blocks: u64,
    /// Their bytes.
    pub listed_bytes: u64,
    /// Blocks of them that nothing needs.
    pub dead_blocks: u64,
    /// Their bytes.
    pub dead_bytes: u64,
    /// Blocks whose grace period is over.
    pub due_blocks: u64,
    /// Their bytes.
    pub due_bytes: u64,
    /// Blocks that were deleted, those of copies that were given up among them.
    pub deleted_blocks: u64,
    /// Their bytes (of copies that were given up: as their contents say).
    pub deleted_bytes: u64,
    /// Blocks that are needed again, or were asked for meanwhile.
    pub kept_blocks: u64,
    /// Copies that were given up and are gone now.
    pub released_copies: u64,
    /// Copies that were given up and stay: others lack a fresh proof.
    pub waiting_copies: u64,
    /// When the next block's grace period is over, in seconds since 1970.
    pub next_due_s: Option<i64>,
    /// More is dead than one pass takes up.
    pub more: bool,
}

/// Whether a pass deletes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CollectMode {
    /// It looks only, and says what would go with such a grace period.
    Look(Duration),
    /// It condemns, and deletes what was condemned at least so long ago.
    Delete(Duration),
}

/// Collects garbage on backends.
pub struct BackendCollector {
    pub(super) shared: Arc<Shared>,
    pub(super) checkpointer: Arc<Checkpointer>,
    /// Has the lists of what is condemned.
    pub(super) dir: PathBuf,
    volume: VolumeId,
}

/// What a pass works with.
pub(super) struct Pass<'p> {
    pub(super) shared: &'p Shared,
    pub(super) id: &'p BackendId,
    pub(super) backend: Arc<dyn Backend>,
    pub(super) tracker: &'p Tracker,
    pub(super) checkpointer: &'p Checkpointer,
    volume: VolumeId,
}

impl BackendCollector {
    /// For the backends of a volume; `dir` keeps what is condemned.
    #[must_use]
    pub fn new(
        replicator: &Replicator,
        checkpointer: Arc<Checkpointer>,
        dir: PathBuf,
        volume: VolumeId,
    ) -> Self {
        Self { shared: Arc::clone(&replicator.shared), checkpointer, dir, volume }
    }

    /// One pass over a backend.
    ///
    /// # Errors
    /// `NotCollected` with the reason; of the backend, the metadata, or a node that
    /// cannot be read: then nothing more is deleted. `Fenced`, `ShuttingDown`.
    pub fn collect(
        &self,
        id: &BackendId,
        mode: CollectMode,
    ) -> Result<Collected, ReplicationError> {
        let shared = &*self.shared;
        let no = |reason: &str| ReplicationError::NotCollected {
            id: id.clone(),
            reason: reason.to_owned(),
        };
        let backend = shared.registry.get(id).ok_or_else(|| no("it is not in reach"))?;
        let tracker = shared.registry.tracker(id).ok_or_else(|| no("it is not in reach"))?;
        let pass = Pass {
            shared,
            id,
            backend,
            tracker: &tracker,
            checkpointer: &self.checkpointer,
            volume: self.volume,
        };
        // A backend that was just added has to be reconciled first.
        self.checkpointer.serve_backends();
        pass.refuse(mode)?;
        let _watch = tracker.watch().ok_or_else(|| no("another collection runs there"))?;
        // Who sends from now on asks for all that it relies on.
        shared.complete_nodes.forget(id);
        pass.wait_for_uploads()?;
        failpoint::reach("collect.begun");
        let (mut mark, spared, released) = pass.mark()?;
        failpoint::reach("collect.marked");
        let mut report = Collected::default();
        let grace = match mode {
            CollectMode::Delete(grace) => grace,
            CollectMode::Look(grace) => {
                pass.mark_retained_releases(&mut mark, &released, &mut report)?;
                pass.survey(&mut mark, &self.known(id), grace, &mut report)?;
                return Ok(report);
            }
        };
        pass.check_ownership()?;
        pass.write_checkpoint()?;
        failpoint::reach("collect.checkpointed");
        let mut sweep = Sweep { pass: &pass, mark: &mut mark, spared: &spared };
        sweep.released(&released, &mut report)?;
        let known = self.known(id);
        let (due, mut keep) = pass.survey(&mut mark, &known, grace, &mut report)?;
        pass.keep_unlisted(&mut mark, &due)?;
        failpoint::reach("collect.listed");
        let now_s = shared.clock.now().seconds;
        // Before anything goes: a crash amid it begins no grace period anew.
        let mut all = due.clone();
        all.append(&mut keep.clone());
        super::condemned::store(&self.dir, id, &all, now_s)?;
        failpoint::reach("collect.condemned");
        let mut sweep = Sweep { pass: &pass, mark: &mut mark, spared: &spared };
        // A copy is whole while its root is there.
        for node in keep.iter().filter(|block| block.cid.codec() == cid::DAG_PB) {
            sweep.keep(&node.cid)?;
        }
        let left = sweep.delete(due, &Owners::new(), &mut report)?;
        keep.extend(left);
        super::condemned::store(&self.dir, id, &keep, now_s)?;
        failpoint::reach("collect.compacting");
        pass.compact()?;
        if mark.is_full() {
            tracing::warn!(backend = %id, "the mark is full: a part of what is dead stays");
        }
        Ok(report)
    }

    /// When the last pass over a backend wrote what it condemned, in seconds since
    /// 1970.
    #[must_use]
    pub fn last_pass_s(&self, id: &BackendId) -> Option<i64> {
        super::condemned::written_s(&self.dir, id)
    }

    pub(super) fn known(&self, id: &BackendId) -> HashMap<[u8; 32], i64> {
        let all = super::condemned::load(&self.dir, id).unwrap_or_else(|error| {
            tracing::warn!(backend = %id, %error, "the list of what is condemned cannot be read: the grace period begins anew");
            Vec::new()
        });
        super::condemned::by_block(all)
    }
}

impl Pass<'_> {
    fn source(&self) -> Source<'_> {
        Source { backend: &self.backend, bridge: &self.shared.calls.bridge }
    }

    fn refusal(&self, reason: impl Into<String>) -> ReplicationError {
        ReplicationError::NotCollected { id: self.id.clone(), reason: reason.into() }
    }

    pub(super) fn check_running(&self) -> Result<(), ReplicationError> {
        if self.shared.is_stopped() { Err(ReplicationError::ShuttingDown) } else { Ok(()) }
    }

    /// What was deleted gives its room back, where that is work of its own.
    fn compact(&self) -> Result<(), ReplicationError> {
        loop {
            self.check_ownership()?;
            if !self.shared.calls.wait(self.backend.compact())? {
                return Ok(());
            }
        }
    }

    /// What rules a pass out from the start.
    fn refuse(&self, mode: CollectMode) -> Result<(), ReplicationError> {
        let can = self.backend.capabilities();
        let others_write = {
            let fleet = self.shared.registry.fleet().read();
            fleet.get(self.id).is_some_and(|member| !member.settings.collect)
        };
        if others_write {
            return Err(self.refusal("`collect=0` in its URL says so"));
        }
        if !can.list || !can.delete {
            return Err(self.refusal("it cannot list or delete blocks"));
        }
        let set_so = {
            let fleet = self.shared.registry.fleet().read();
            fleet.get(self.id).is_some_and(|member| member.record.read_only)
        };
        if matches!(mode, CollectMode::Delete(_)) && (can.read_only || set_so) {
            return Err(self.refusal("it is read-only"));
        }
        if matches!(mode, CollectMode::Delete(_)) {
            self.checkpointer.await_reconciled(UPLOAD_DEADLINE);
            return self.check_ownership();
        }
        self.refuse_others()
    }

    /// Another volume's blocks are not known here.
    fn refuse_others(&self) -> Result<(), ReplicationError> {
        let names = self.source().call(self.backend.names("volumes/"))?;
        let other =
            names.iter().filter_map(|(name, _)| volume_of(name)).find(|id| *id != self.volume);
        match other {
            None => Ok(()),
            Some(other) => Err(self.refusal(format!(
                "volume {other} has its data there, too, and what that one needs is not known \
                 here: give each volume a folder or bucket of its own to get space back"
            ))),
        }
    }

    /// Fails unless this session still owns the backend, and knows every history that uses it.
    pub(super) fn check_ownership(&self) -> Result<(), ReplicationError> {
        self.check_running()?;
        if self.checkpointer.collection_blocker().is_some() {
            // A backend that just came back is reconciled within moments.
            self.checkpointer.await_reconciled(UPLOAD_DEADLINE);
        }
        if let Some(reason) = self.checkpointer.collection_blocker() {
            return Err(self.refusal(reason));
        }
        self.checkpointer.verify_claim(self.id, &self.source())?;
        self.refuse_others()
    }

    fn wait_for_uploads(&self) -> Result<(), ReplicationError> {
        let start = Instant::now();
        while !self.tracker.is_quiet() {
            self.check_running()?;
            if start.elapsed() >= UPLOAD_DEADLINE {
                return Err(
                    self.refusal("the metadata is on its way there all the time; try again")
                );
            }
            self.shared.calls.pause(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Waits until the newest checkpoint there names nothing that the mark found dead.
    fn write_checkpoint(&self) -> Result<(), ReplicationError> {
        let sequence = self.checkpointer.write_local()?;
        let start = Instant::now();
        while self.checkpointer.held_by(self.id) < sequence {
            self.check_running()?;
            if let Some(why) = self.shared.registry.write_refusal() {
                return Err(self.refusal(why));
            }
            if start.elapsed() >= CHECKPOINT_DEADLINE {
                return Err(self.refusal("its newest checkpoint still leads to what would go"));
            }
            self.shared.calls.pause(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Everything that lives there; what is below contents that nobody has and that have a
    /// copy there by their rows; and the contents whose copy there was given up and can go
    /// now.
    pub(super) fn mark(&self) -> Result<(Mark, Mark, Vec<(Cid, ContentRecord)>), ReplicationError> {
        let namespace = &self.shared.namespace;
        let stats = namespace.stats();
        let blocks = stats.blocks_estimate();
        let mut mark = Mark::new(blocks);
        // Too small it spares more than it must.
        let mut spared = Mark::new(blocks / 8);
        self.mark_names(&mut mark)?;
        let in_hand: HashSet<Cid> =
            self.shared.machine.lanes().lock().all_in_hand().into_iter().collect();
        for root in &in_hand {
            self.mark_content(&mut mark, root)?;
        }
        for (_, staged) in namespace.staged()? {
            if let Some(base) = staged.base {
                self.mark_content(&mut mark, &base)?;
            }
        }
        let (mut released, mut outcome) = (Vec::new(), Ok(()));
        namespace.each_content(&mut |root, record| {
            let given_up = record.is_given_up_at(self.id) && !in_hand.contains(root);
            if record.refs == 0 {
                if self.has_replica_record(record) {
                    outcome = self.keep_part(&mut spared, root);
                }
            } else if given_up && released.len() < MAX_RELEASED {
                released.push((*root, record.clone()));
            } else {
                outcome = self.mark_content(&mut mark, root);
            }
            if outcome.is_ok() && self.shared.is_stopped() {
                outcome = Err(ReplicationError::ShuttingDown);
            }
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        outcome?;
        Ok((mark, spared, released))
    }

    pub(super) fn mark_content(&self, mark: &mut Mark, root: &Cid) -> Result<(), ReplicationError> {
        mark.content(root, false, &mut |id| self.shared.fetcher.block(id).map(Some))
    }

    /// Whether a block that is there stays; then all below it is marked. A node that
    /// is marked by chance (the mark is a Bloom filter) is known by what it links
    /// to: that of a node that lives is marked, too.
    pub(super) fn is_needed(&self, mark: &mut Mark, id: &Cid) -> Result<bool, ReplicationError> {
        let is_node = id.codec() == cid::DAG_PB;
        if self.tracker.is_touched(id) {
            if is_node && !mark.is_walked(id) {
                self.keep(mark, id)?;
            }
            return Ok(true);
        }
        if !mark.contains(id) {
            return Ok(false);
        }
        if !is_node || mark.is_walked(id) {
            return Ok(true);
        }
        Ok(self.links(id)?.iter().all(|child| mark.contains(child)))
    }

    /// What a node links to; nothing when the place has no good bytes of it: nobody
    /// comes to anything through it.
    pub(super) fn links(&self, id: &Cid) -> Result<Vec<Cid>, ReplicationError> {
        let data = match self.shared.fetcher.here(id)? {
            Some(data) => data,
            None => match self.source().block(id) {
                Ok(data) => data,
                Err(ReplicationError::Backend(error))
                    if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) =>
                {
                    return Ok(Vec::new());
                }
                Err(error) => return Err(error),
            },
        };
        let links = parse_node(id, &data).map(|node| node.children()).unwrap_or_default();
        Ok(links.into_iter().filter(|child| inline_block(child).is_none()).collect())
    }

    /// All below a node that stays there is needed, too.
    pub(super) fn keep(&self, mark: &mut Mark, id: &Cid) -> Result<(), ReplicationError> {
        let source = self.source();
        mark.content(id, false, &mut |id| match self.shared.fetcher.here(id)? {
            Some(data) => Ok(Some(data)),
            None => source.block(id).map(Some),
        })
    }

    /// By its row a content has a copy there: who writes it again counts on that.
    fn has_replica_record(&self, record: &ContentRecord) -> bool {
        record.good_copies().any(|copy| copy.backend == *self.id)
    }

    /// As [`Pass::keep`], of as much as is there.
    fn keep_part(&self, mark: &mut Mark, id: &Cid) -> Result<(), ReplicationError> {
        let source = self.source();
        mark.content(id, true, &mut |id| match self.shared.fetcher.here(id)? {
            Some(data) => Ok(Some(data)),
            None => match source.block(id) {
                Err(ReplicationError::Backend(error))
                    if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) =>
                {
                    Ok(None)
                }
                block => block.map(Some),
            },
        })
    }

    /// A listing may leave out what is there. A content that nobody has keeps its blocks
    /// while its root is not among what goes: only with that its row loses the copy.
    fn keep_unlisted(&self, mark: &mut Mark, due: &[Condemned]) -> Result<(), ReplicationError> {
        let due: HashSet<[u8; 32]> =
            due.iter().map(|block| super::condemned::key(&block.cid)).collect();
        let mut outcome = Ok(());
        self.shared.namespace.each_content(&mut |root, record| {
            if record.refs == 0
                && self.has_replica_record(record)
                && !due.contains(&super::condemned::key(root))
            {
                outcome = self.keep_part(mark, root);
            }
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        outcome
    }

    /// What the volume's names there lead to: checkpoints and event files.
    fn mark_names(&self, mark: &mut Mark) -> Result<(), ReplicationError> {
        let source = self.source();
        let lost = |what: &str, error: &dyn std::fmt::Display| {
            self.refusal(format!("{what} there does not lead to what it should: {error}"))
        };
        let mut files: HashMap<Cid, String> = HashMap::new();
        let (claims, names) =
            source.names_of_both(&claim_prefix(&self.volume), &manifest_prefix(&self.volume))?;
        claims.iter().for_each(|(_, record)| mark.block(record));
        let intact = |(_, id): &(u64, Cid)| *id != cid::of_nothing();
        for (sequence, id) in manifest_names(&self.volume, &names).into_iter().filter(intact) {
            let name = format!("{}{sequence:020}", manifest_prefix(&self.volume));
            mark.block(&id);
            let block = source.block(&id).map_err(|error| lost(&name, &error))?;
            for file in Manifest::decode(&block).map_err(|error| lost(&name, &error))?.files() {
                let root = file.cid.parse().map_err(|error| lost(&name, &error))?;
                files.insert(root, name.clone());
            }
        }
        // No file of the newest one is sent there twice: a listing that leaves its name out
        // must not cost it.
        if let Some((manifest, id)) = self.checkpointer.newest() {
            mark.block(&id);
            for file in manifest.files() {
                let root =
                    file.cid.parse().map_err(|error| lost("the newest checkpoint", &error))?;
                self.keep_part(mark, &root)?;
            }
        }
        let events = source.call(self.backend.names(&event_files::prefix(&self.volume)))?;
        files.extend(events.into_iter().map(|(name, id)| (id, name)));
        for (root, name) in files {
            self.check_running()?;
            mark.content(&root, false, &mut |id| source.block(id).map(Some))
                .map_err(|error| lost(&name, &error))?;
        }
        Ok(())
    }

    /// Copies that were given up and cannot go yet are needed.
    fn mark_retained_releases(
        &self,
        mark: &mut Mark,
        released: &[(Cid, ContentRecord)],
        report: &mut Collected,
    ) -> Result<(), ReplicationError> {
        let roots: Vec<Cid> = released.iter().map(|(root, _)| *root).collect();
        let due = self.collectable(&roots)?;
        for root in &roots {
            if due.contains(root) {
                report.released_copies += 1;
            } else {
                self.mark_content(mark, root)?;
                report.waiting_copies += 1;
            }
        }
        Ok(())
    }

    /// Lists all; what is dead and due, and what is dead and not.
    fn survey(
        &self,
        mark: &mut Mark,
        known: &HashMap<[u8; 32], i64>,
        grace: Duration,
        report: &mut Collected,
    ) -> Result<(Vec<Condemned>, Vec<Condemned>), ReplicationError> {
        let now_s = self.shared.clock.now().seconds;
        let grace_s = i64::try_from(grace.as_secs()).unwrap_or(i64::MAX);
        let (mut due, mut keep) = (Vec::new(), Vec::new());
        let mut from: Option<String> = None;
        loop {
            self.check_running()?;
            let page = self.shared.calls.wait(self.backend.list(from.as_deref(), PAGE))?;
            for (cid, bytes) in page.blocks {
                report.listed_blocks += 1;
                report.listed_bytes += bytes;
                if self.is_needed(mark, &cid)? {
                    continue;
                }
                report.dead_blocks += 1;
                report.dead_bytes += bytes;
                // A time to come is of a clock that was set back.
                let since =
                    known.get(&super::condemned::key(&cid)).copied().filter(|at| *at <= now_s);
                let block = Condemned { cid, bytes, since_s: since.unwrap_or(now_s) };
                if since.is_some_and(|since| now_s.saturating_sub(since) >= grace_s) {
                    report.due_blocks += 1;
                    report.due_bytes += bytes;
                    due.push(block);
                } else if due.len() + keep.len() < super::condemned::MAX_CONDEMNED {
                    let at = block.since_s.saturating_add(grace_s);
                    report.next_due_s = Some(report.next_due_s.map_or(at, |next| next.min(at)));
                    keep.push(block);
                } else {
                    report.more = true;
                    self.keep(mark, &cid)?;
                }
            }
            match page.next {
                None => return Ok((due, keep)),
                Some(next) if from.as_ref() == Some(&next) => {
                    return Err(self.refusal("its listing does not go on"));
                }
                Some(next) => from = Some(next),
            }
        }
    }

    /// Those of these contents whose copy there was given up and may be deleted now.
    pub(super) fn collectable(&self, roots: &[Cid]) -> Result<HashSet<Cid>, ReplicationError> {
        let mut all = HashSet::new();
        for roots in roots.chunks(CONFIRM_BATCH) {
            let confirmed = executor::confirm(self.shared, self.id, roots)?;
            let places = self.shared.registry.places();
            let moment = self.shared.machine.moment(&places);
            for root in roots {
                let Some(record) = self.shared.namespace.content(root)? else { continue };
                let policy = self.shared.machine.policy_of(&record);
                let content = Content { root, record: &record, policy: &policy };
                let given_up = record.is_given_up_at(self.id);
                let confirmed = confirmed.get(root).map_or(&[][..], Vec::as_slice);
                if given_up && content.may_collect(self.id, confirmed, &moment) {
                    all.insert(*root);
                }
            }
        }
        Ok(all)
    }
}
