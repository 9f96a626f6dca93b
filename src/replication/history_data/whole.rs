//! Advances the whole point of each backend.
//!
//! A backend gets metadata at once and contents later, so the newest state on a backend that lags
//! has gaps. Its garbage collection therefore keeps the data of its whole point, until the backend
//! has reached the next one in these steps:
//!
//! 1. The newest point becomes the backend's goal.
//! 2. The replication queue uploads the contents that were referenced at that time.
//! 3. Those that were *superseded* first, because their files changed again, have left that queue.
//!    They are uploaded here, unless a newer goal makes that unnecessary.
//! 4. The point is *marked* as whole on the backend. The next checkpoint records the mark on the
//!    backend, and only then is the previous whole point given up.
//!
//! A content that is lost, or that its folder's or file's rule keeps off the backend, is not waited
//! for: the backend would never get another whole point.
//!
//! Messages and the manual call the whole point the backend's "last whole state".

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use cairnfs_base::content::is_self_contained;
use cairnfs_base::runtime::Worker;
use cairnfs_base::types::{BackendId, ByteSize, Cid, Timestamp};
use cairnfs_metadata::{
    ContentRecord, CopyState, Holders, MetadataError, Namespace, PinOrder, Points, RestorePoint,
    WholeMark,
};
use cairnfs_store::LocalStore;
use parking_lot::Mutex;

use super::backlog::BacklogTrend;
use super::upload::upload;
use crate::alerts::alarms::{AlarmKind, WHOLE_POINT_ALARM};
use crate::backend::status::BackendState;
use crate::checkpoint::checkpointer::Checkpointer;
use crate::error::{ReplicationError, Result};
use crate::machine::{Candidate, Locations};
use crate::replicator::Replicator;
use crate::shared::Shared;

/// A backend that lacks more contents than this gets no goal until it has caught up further.
const MAX_AWAITED_CONTENTS: u64 = 16_384;
const MAX_CONTENTS_PER_UPLOAD: usize = 4096;
/// The longest time for which newer goals are tried, before superseded contents are uploaded.
const MAX_UPLOAD_DELAY: Duration = Duration::from_mins(10);
/// The longest pause between two scans of the versions or of the queue for one backend.
const MAX_SCAN_PAUSE: Duration = Duration::from_secs(30);
/// Data that is kept only for a goal may fill a tenth of the local disk, or a quarter of a cache.
const DISK_DIVISOR: u64 = 10;
const CACHE_DIVISOR: u64 = 4;

/// Returns whether a checkpoint on the backend has this mark.
pub(crate) fn is_recorded(checkpointer: &Checkpointer, mark: &WholeMark) -> bool {
    checkpointer.recorded_by(&mark.backend) > mark.after_checkpoint
}

/// A backend's progress towards its next whole point. Times are those of the points' clock.
struct GoalProgress {
    /// The backend's `trusted_since` at the last step: verifications before that time do not count.
    /// If it changes, the backend may have lost data, so `awaited` is out of date.
    trusted_since: Timestamp,
    /// The time at which the backend was first found behind the newest point.
    behind_since_s: u64,
    /// The earliest time of the next scan for contents that the backend lacks.
    next_scan_s: u64,
    /// What the replication queue has yet to upload for the goal, or `None` if that is unknown.
    awaited: Option<AwaitedContents>,
    /// The running upload of superseded contents. Its result is whether it has stored any.
    upload: Option<JoinHandle<bool>>,
    has_upload_failed: bool,
    backlog: BacklogTrend,
}

impl GoalProgress {
    fn new(trusted_since: Timestamp, now_s: u64) -> Self {
        Self {
            trusted_since,
            behind_since_s: now_s,
            next_scan_s: 0,
            awaited: None,
            upload: None,
            has_upload_failed: false,
            backlog: BacklogTrend::default(),
        }
    }
}

/// The referenced contents that a backend lacked at some time after its goal was created. They are
/// removed from the end as the backend receives them.
struct AwaitedContents {
    /// The number of the goal's restore point.
    goal: u64,
    roots: Vec<Cid>,
}

/// The contents of a point that have been superseded, and that a backend lacks.
#[derive(Default)]
struct MissingContents {
    /// At most [`MAX_CONTENTS_PER_UPLOAD`] of these contents.
    roots: HashSet<Cid>,
    /// The stored size of the missing contents, including those that do not fit in `roots`.
    bytes: u64,
    /// Whether one of the contents is stored nowhere, so that the point can never be whole.
    is_lost: bool,
}

impl MissingContents {
    fn is_empty(&self) -> bool {
        self.roots.is_empty() && !self.is_lost
    }
}

/// Maintains the whole points of a volume's backends.
pub struct WholePoints {
    shared: Arc<Shared>,
    checkpointer: Arc<Checkpointer>,
    store: Arc<LocalStore>,
    /// Locked during each step.
    progress_by_backend: Mutex<HashMap<BackendId, GoalProgress>>,
}

impl WholePoints {
    pub fn new(
        replicator: &Replicator,
        checkpointer: Arc<Checkpointer>,
        store: Arc<LocalStore>,
    ) -> Self {
        let shared = Arc::clone(&replicator.shared);
        Self { shared, checkpointer, store, progress_by_backend: Mutex::default() }
    }

    fn namespace(&self) -> &Namespace {
        &self.shared.namespace
    }

    /// Returns the point that a recovery from the backend alone is known to reach.
    pub fn restorable_from(&self, id: &BackendId) -> Result<Option<RestorePoint>, MetadataError> {
        let locations = self.shared.registry.locations();
        let Some(location) = locations.get(id) else { return Ok(None) };

        let points = self.namespace().points.list();
        let mut marked = points.whole_on(id).into_iter().rev();
        let found = marked.find(|(_, mark)| {
            mark.trusted_since >= location.trusted_since && is_recorded(&self.checkpointer, mark)
        });
        let Some((point, _)) = found else { return Ok(None) };

        // Any damaged replica could belong to that point, so the point is no longer known to be
        // whole.
        if self.has_damaged_replica(id)? {
            return Ok(None);
        }
        Ok(Some(point.clone()))
    }

    /// Returns whether any replica on the backend is recorded as corrupt or lost, apart from those
    /// of contents that exist nowhere.
    fn has_damaged_replica(&self, id: &BackendId) -> Result<bool, MetadataError> {
        let max_pins = 1;
        let max_examined =
            self.namespace().holdings.coverage().files(|holders| holders.is_lost) + 1;
        let max_examined = usize::try_from(max_examined).unwrap_or(usize::MAX);
        for state in [CopyState::Corrupt, CopyState::Lost] {
            let order = PinOrder::Damaged(state, Some(id.clone()));
            let page = self.namespace().pins_page(
                &order,
                None,
                (max_pins, max_examined),
                &mut |_, record| !record.is_lost(),
            )?;
            if !page.pins.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether a rule for a folder or a file may keep a content off the backend. `policies`
    /// are the numbers in the content's record.
    fn is_withheld(&self, locations: &Locations, id: &BackendId, policies: &[u32]) -> bool {
        !policies.is_empty() && !locations.gets_every_file(id, &self.shared.policies.of(policies))
    }

    /// Returns whether the backend has yet to receive the contents with these `holders`.
    pub fn is_awaited(&self, locations: &Locations, id: &BackendId, holders: &Holders) -> bool {
        !holders.is_lost
            && !holders.has_trusted(id)
            && !self.is_withheld(locations, id, &holders.policies)
    }

    /// Returns the number of referenced contents that the backend has yet to receive.
    pub(crate) fn lacking_count(&self, id: &BackendId) -> u64 {
        let locations = self.shared.registry.locations();
        self.namespace().whole.lacking_count(&|holders| self.is_awaited(&locations, id, holders))
    }

    /// Returns those contents, unless they are too many or not all of them are queued.
    fn lacking_contents(&self, id: &BackendId) -> Result<Option<Vec<Cid>>, MetadataError> {
        let locations = self.shared.registry.locations();
        let is_awaited = |holders: &Holders| self.is_awaited(&locations, id, holders);
        self.namespace().whole.lacking_contents(&is_awaited, MAX_AWAITED_CONTENTS)
    }

    /// Returns whether the backend has every referenced content that it is to get.
    pub fn has_caught_up(&self, id: &BackendId) -> bool {
        self.lacking_count(id) == 0
    }

    /// Returns whether a new point could become the whole point of some backend at once.
    pub fn has_caught_up_backend(&self) -> bool {
        let locations = self.shared.registry.locations();
        let points = self.namespace().points.list();
        let is_empty = self.namespace().stats().files == 0;

        // An empty volume needs a whole point only to replace an earlier one.
        self.ready_backends(&locations).iter().any(|location| {
            (!is_empty || !points.whole_on(&location.id).is_empty())
                && self.has_caught_up(&location.id)
        })
    }

    /// Makes the newest point the whole point of each backend that already has its data.
    pub fn advance_now(&self) -> Result<()> {
        let mut progress_by_backend = self.progress_by_backend.lock();
        let locations = self.shared.registry.locations();

        for location in self.ready_backends(&locations) {
            let points = self.namespace().points.list();
            if let Some(newest) = next_point_to_mark(&points, location)
                && self.has_caught_up(&location.id)
                && self.missing_contents(&locations, &location.id, newest.number)?.is_empty()
            {
                self.mark_whole(location, newest.number)?;
                progress_by_backend.remove(&location.id);
            }
        }
        Ok(())
    }

    /// Takes the next step for each backend, without waiting for any of them. `interval` is the
    /// time between two periodic restore points.
    pub fn step(&self, interval: Duration) -> Result<()> {
        let mut progress_by_backend = self.progress_by_backend.lock();
        let locations = self.shared.registry.locations();
        let points = self.namespace().points.list();
        progress_by_backend.retain(|id, _| locations.get(id).is_some());

        let ready = self.ready_backends(&locations);
        for location in locations.all.iter().filter(|location| !location.id.is_local()) {
            let is_ready = ready.iter().any(|backend| backend.id == location.id);
            if !is_ready && points.goal_of(&location.id).is_none() {
                continue;
            }
            let Some(newest) = next_point_to_mark(&points, location) else { continue };

            let progress = progress_by_backend.entry(location.id.clone()).or_insert_with(|| {
                GoalProgress::new(location.trusted_since, points.clock.seconds())
            });

            let mut step = GoalStep {
                whole: self,
                locations: &locations,
                location,
                points: &points,
                interval,
                progress,
            };
            match step.run(newest, is_ready) {
                Ok(StepOutcome::Marked) => {
                    progress_by_backend.remove(&location.id);
                }
                // `NotFound` means that the point has just been removed. The next step takes
                // another.
                Ok(StepOutcome::Pending)
                | Err(ReplicationError::Metadata(MetadataError::NotFound)) => {}
                Err(error) => return Err(error),
            }
        }

        Ok(())
    }

    /// Ends a backend's whole point and its goal. Returns whether it had a whole point.
    pub fn abandon(&self, id: &BackendId) -> Result<bool, MetadataError> {
        let mut progress_by_backend = self.progress_by_backend.lock();
        progress_by_backend.remove(id);
        self.clear_alarm(id);
        self.namespace().whole.forget(id)
    }

    /// Returns the size of the contents in a backend's whole point that no file refers to any more.
    pub fn superseded_bytes(&self, id: &BackendId) -> Result<u64, MetadataError> {
        let namespace = self.namespace();
        let points = namespace.points.list();
        let Some((point, _)) = points.whole_on(id).first().copied() else { return Ok(0) };

        let mut bytes = 0u64;
        let has_blocks = |_: &Cid| Ok(false);
        namespace.whole.each_changed_content(point.number, &has_blocks, &mut |root| {
            let record = namespace.content(root)?.filter(|record| record.refs == 0);
            bytes = bytes.saturating_add(record.map_or(0, |record| record.stored_bytes()));
            Ok(())
        })?;
        Ok(bytes)
    }

    /// Returns the backends that are to hold every file, and whose replica records can be trusted.
    fn ready_backends<'p>(&self, locations: &'p Locations) -> Vec<&'p Candidate> {
        let registry = &self.shared.registry;
        if registry.write_refusal().is_some() || registry.is_passive() {
            return Vec::new();
        }

        let policy = self.shared.policies.base();
        let awaiting_return_check = registry.backend_table().read().returned();
        let is_ready = |location: &&Candidate| {
            !location.id.is_local()
                && location.readable
                && !location.given_up
                && location.state != BackendState::ReadOnly
                && locations.gets_every_file(&location.id, &policy)
                && !awaiting_return_check.contains(&location.id)
                && self.checkpointer.is_reconciled(&location.id)
        };
        locations.all.iter().filter(is_ready).collect()
    }

    /// Returns what a backend lacks of the files that have changed since a point.
    fn missing_contents(
        &self,
        locations: &Locations,
        id: &BackendId,
        point: u64,
    ) -> Result<MissingContents> {
        let namespace = self.namespace();
        let mut missing = MissingContents::default();
        if namespace.points.is_current(point)? {
            return Ok(missing);
        }

        let is_on_backend = |root: &Cid| {
            let record = namespace.content(root)?;
            Ok(is_self_contained(root)
                || record.is_some_and(|record| locations.has_trusted_copy(&record, id)))
        };
        namespace.whole.each_changed_content(point, &is_on_backend, &mut |root| {
            if is_on_backend(root)? || missing.roots.contains(root) {
                return Ok(());
            }

            let record = namespace.content(root)?;
            if record
                .as_ref()
                .is_some_and(|record| self.is_withheld(locations, id, &record.policies))
            {
                return Ok(());
            }

            match record.filter(|record| self.is_stored(root, record)) {
                Some(record) => missing.bytes = missing.bytes.saturating_add(record.stored_bytes()),
                None => missing.is_lost = true,
            }

            if missing.roots.len() < MAX_CONTENTS_PER_UPLOAD {
                missing.roots.insert(*root);
            }
            Ok(())
        })?;

        Ok(missing)
    }

    /// Returns whether any location has a content. A cache has no replica records, so the local
    /// store is queried too. If its index cannot be read, the upload reports that.
    fn is_stored(&self, root: &Cid, record: &ContentRecord) -> bool {
        record.good_copies().next().is_some()
            || (!record.is_lost() && self.store.contains(root).unwrap_or(true))
    }

    /// Marks point `number` as whole on a backend.
    ///
    /// Two earlier marks stay: the newest one that a checkpoint has recorded on the backend, and
    /// the next one if a checkpoint that is under way may have it. Otherwise, on a busy volume,
    /// each mark would be replaced before it was recorded.
    fn mark_whole(&self, location: &Candidate, number: u64) -> Result<()> {
        let namespace = self.namespace();
        let points = namespace.points.list();
        let last_started_checkpoint = namespace.noted_checkpoint()?;
        let marks = points.whole_on(&location.id);

        let recorded = marks.iter().rposition(|(_, mark)| is_recorded(&self.checkpointer, mark));
        let later = &marks[recorded.map_or(0, |position| position + 1)..];
        let in_flight =
            later.first().filter(|(_, mark)| last_started_checkpoint > mark.after_checkpoint);
        let kept = recorded.map(|position| &marks[position]).into_iter().chain(in_flight);
        let kept: Vec<u64> = kept.map(|(point, _)| point.number).collect();

        namespace.whole.mark(&location.id, number, location.trusted_since, &kept)?;
        self.clear_alarm(&location.id);
        Ok(())
    }

    /// Returns how many bytes the local store may keep only for the sake of a goal.
    fn goal_budget(&self) -> Result<u64> {
        Ok(match self.store.retained_capacity()? {
            Some(cache_bytes) => cache_bytes / CACHE_DIVISOR,
            None => self.store.usage()?.capacity_bytes / DISK_DIVISOR,
        })
    }

    fn clear_alarm(&self, id: &BackendId) {
        self.set_alarm(id, None);
    }

    /// Raises the alarm for a whole point that cannot advance, or clears it if there is no `cause`.
    fn set_alarm(&self, id: &BackendId, cause: Option<&str>) {
        let subject = format!("{id}{WHOLE_POINT_ALARM}");
        self.shared.options.events.observe(AlarmKind::Capacity, &subject, cause, Duration::ZERO);
    }
}

/// Returns the newest point, if it is later than the backend's whole point and worth marking.
fn next_point_to_mark<'p>(points: &'p Points, location: &Candidate) -> Option<&'p RestorePoint> {
    let newest = points.newest_finished()?;
    let is_wanted = match points.whole_on(&location.id).last() {
        Some((point, mark)) => {
            point.number < newest.number || mark.trusted_since < location.trusted_since
        }
        None => newest.files > 0,
    };
    is_wanted.then_some(newest)
}

/// Returns the text of the alarm for a backend that cannot keep up with the changes.
fn outpaced_message(id: &BackendId) -> String {
    format!(
        "Files change faster than backend \"{id}\" receives them, so its last whole state does not \
         advance"
    )
}

/// The result of one [`GoalStep`].
enum StepOutcome {
    /// The goal has been marked as whole.
    Marked,
    /// The backend needs further steps.
    Pending,
}

/// One step of one backend towards its goal.
struct GoalStep<'s> {
    whole: &'s WholePoints,
    locations: &'s Locations,
    location: &'s Candidate,
    points: &'s Points,
    /// The time between two periodic restore points.
    interval: Duration,
    progress: &'s mut GoalProgress,
}

impl GoalStep<'_> {
    /// Advances the backend as far as is possible now. `newest` is the next candidate for its whole
    /// point, and `is_ready` says whether it is among [`WholePoints::ready_backends`].
    fn run(&mut self, newest: &RestorePoint, is_ready: bool) -> Result<StepOutcome> {
        if self.is_uploading() {
            return Ok(StepOutcome::Pending);
        }
        if self.progress.trusted_since != self.location.trusted_since {
            self.progress.trusted_since = self.location.trusted_since;
            self.progress.awaited = None;
        }

        let goal = self.points.goal_of(&self.location.id).unwrap_or(newest);
        if !is_ready || !self.has_received_queued_contents(goal.number)? {
            self.supervise_waiting_goal(goal, is_ready)?;
            return Ok(StepOutcome::Pending);
        }

        // If files have changed since the goal, their superseded contents must be found by a scan.
        // While that is not due yet, keep the goal, and keep the volume from going idle.
        let is_current = self.whole.namespace().points.is_current(goal.number)?;
        if !is_current && !self.try_begin_scan() {
            self.whole.shared.registry.activity().note();
            self.set_goal(goal.number)?;
            return Ok(StepOutcome::Pending);
        }

        let missing =
            self.whole.missing_contents(self.locations, &self.location.id, goal.number)?;
        if missing.is_empty() {
            self.whole.mark_whole(self.location, goal.number)?;
            return Ok(StepOutcome::Marked);
        }

        // A newer point may need no upload at all, so those are tried for some time.
        let upload_delay = MAX_UPLOAD_DELAY.min(self.interval * 2);
        let behind_s = self.points.clock.seconds().saturating_sub(self.progress.behind_since_s);
        // After a failed upload, one step moves on to the newest point instead of retrying.
        let can_upload = !missing.is_lost
            && !std::mem::take(&mut self.progress.has_upload_failed)
            && self.location.takes(missing.bytes);
        if behind_s >= upload_delay.as_secs() && can_upload {
            self.set_goal(goal.number)?;
            self.start_upload(missing.roots.into_iter().collect())?;
        } else {
            self.set_goal(newest.number)?;
        }
        Ok(StepOutcome::Pending)
    }

    /// Collects the result of a finished upload. Returns whether one is still running.
    fn is_uploading(&mut self) -> bool {
        if let Some(upload) = self.progress.upload.take_if(|upload| upload.is_finished()) {
            let has_stored = upload.join().unwrap_or(false);
            self.progress.has_upload_failed = !has_stored;
            if has_stored {
                self.progress.next_scan_s = 0;
            }
        }
        self.progress.upload.is_some()
    }

    fn start_upload(&mut self, roots: Vec<Cid>) -> Result<()> {
        debug_assert!(self.progress.upload.is_none(), "a backend has two uploads for its goal");

        let shared = Arc::clone(&self.whole.shared);
        let id = self.location.id.clone();
        let work = move || match upload(&shared, &id, &roots) {
            Ok(stored) => stored > 0,
            Err(ReplicationError::ShuttingDown) => false,
            Err(error) => {
                tracing::warn!(%error, backend = %id, "cannot upload the data of a restore point");
                false
            }
        };
        self.progress.upload = Some(Worker::new("cairn-goal").spawn(work)?);
        Ok(())
    }

    /// Returns whether the pause since the last scan has passed, and begins the next one if so.
    fn try_begin_scan(&mut self) -> bool {
        let now_s = self.points.clock.seconds();
        if now_s < self.progress.next_scan_s {
            return false;
        }
        self.progress.next_scan_s = now_s + MAX_SCAN_PAUSE.min(self.interval).as_secs();
        true
    }

    fn set_goal(&self, number: u64) -> Result<()> {
        let id = &self.location.id;
        if self.points.goal_of(id).is_none_or(|goal| goal.number != number) {
            self.whole.namespace().whole.set_goal(id, Some(number))?;
        }
        Ok(())
    }

    /// Returns whether the backend has every content that has been referenced ever since the goal.
    fn has_received_queued_contents(&mut self, goal: u64) -> Result<bool> {
        let namespace = self.whole.namespace();
        let id = &self.location.id;

        if self.whole.has_caught_up(id) {
            self.progress.awaited = Some(AwaitedContents { goal, roots: Vec::new() });
        } else if self.progress.awaited.as_ref().is_none_or(|awaited| awaited.goal != goal) {
            self.progress.awaited = None;
            if self.points.clock.seconds() >= self.progress.next_scan_s {
                let lacking = self.whole.lacking_contents(id)?;
                self.progress.awaited = lacking.map(|roots| AwaitedContents { goal, roots });
            }
        }
        let Some(awaited) = &mut self.progress.awaited else { return Ok(false) };

        // A content that has lost its references need not be awaited. If the goal has it, it is
        // found and uploaded with the other superseded contents.
        while let Some(root) = awaited.roots.last() {
            let record = namespace.content(root)?;
            if record.is_some_and(|record| {
                record.refs > 0
                    && !record.is_lost()
                    && !self.locations.has_trusted_copy(&record, id)
                    && !self.whole.is_withheld(self.locations, id, &record.policies)
            }) {
                return Ok(false);
            }
            awaited.roots.pop();
        }
        Ok(true)
    }

    /// Handles a backend that is still receiving the queued contents, or is not ready. Drops a goal
    /// that is unattainable or keeps too much local data, and raises an alarm if the backend has no
    /// space or does not catch up.
    fn supervise_waiting_goal(&mut self, goal: &RestorePoint, is_ready: bool) -> Result<()> {
        let id = &self.location.id;
        if is_ready && self.progress.awaited.is_some() {
            self.set_goal(goal.number)?;
        }
        let lacks_space = is_ready && self.lacks_space()?;
        let is_scan_needed = goal.is_unlisted || lacks_space || self.progress.awaited.is_none();
        if !is_scan_needed || !self.try_begin_scan() {
            return Ok(());
        }

        // An unlisted point is hidden from users, and keeps its data only for the sake of backends.
        if goal.is_unlisted && goal.goal_of.contains(id) {
            let missing = self.whole.missing_contents(self.locations, id, goal.number)?;
            if missing.is_lost || missing.bytes > self.whole.goal_budget()? {
                self.whole.namespace().whole.set_goal(id, None)?;
                if is_ready {
                    self.whole.set_alarm(id, Some(&outpaced_message(id)));
                }
            }
        }

        if lacks_space {
            self.whole.set_alarm(id, self.obstruction_message()?.as_deref());
        } else if is_ready && !self.location.paused && self.progress.awaited.is_none() {
            self.watch_backlog();
        }
        Ok(())
    }

    /// Reports a backend that stays too far behind to get a goal.
    fn watch_backlog(&mut self) {
        let id = &self.location.id;
        let lacking = self.whole.lacking_count(id);
        if lacking <= MAX_AWAITED_CONTENTS {
            return;
        }

        if let Some(has_shrunk) =
            self.progress.backlog.observe(self.points.clock.seconds(), lacking)
        {
            let is_stuck = !has_shrunk && !self.points.whole_on(id).is_empty();
            self.whole.set_alarm(id, is_stuck.then(|| outpaced_message(id)).as_deref());
        }
    }

    /// Returns an alarm's text if the whole point is what keeps the present files off the backend.
    /// Returns `None` if they would not fit without it either, so that the user is not led to
    /// abandon it in vain.
    fn obstruction_message(&self) -> Result<Option<String>> {
        let superseded = self.whole.superseded_bytes(&self.location.id)?;
        let free = self.location.free_bytes().unwrap_or(0);
        if superseded == 0 || self.lacking_bytes()? > free.saturating_add(superseded) {
            return Ok(None);
        }

        Ok(Some(format!(
            "Backend \"{}\" has no room for the present files beside its last whole state, which \
             keeps {} of earlier versions",
            self.location.id,
            ByteSize(superseded)
        )))
    }

    /// Returns the size of the referenced contents that the backend lacks, or an estimate for many.
    fn lacking_bytes(&self) -> Result<u64> {
        let namespace = self.whole.namespace();
        let id = &self.location.id;
        let Some(roots) = self.whole.lacking_contents(id)? else {
            // There are too many to list, so compare the backend with the one that holds the most.
            let stored = namespace.stats().backends;
            let largest = stored.values().map(|(_, bytes)| *bytes).max().unwrap_or(0);
            return Ok(largest - stored.get(id).map_or(0, |(_, bytes)| *bytes));
        };

        let mut bytes = 0u64;
        for root in &roots {
            let record = namespace.content(root)?;
            bytes = bytes.saturating_add(record.map_or(0, |record| record.stored_bytes()));
        }
        Ok(bytes)
    }

    /// Returns whether the backend cannot take the next content that the goal awaits.
    fn lacks_space(&self) -> Result<bool> {
        let next = self.progress.awaited.as_ref().and_then(|awaited| awaited.roots.last());
        let bytes = match next {
            Some(root) => {
                self.whole.namespace().content(root)?.map_or(0, |record| record.stored_bytes())
            }
            None => 0,
        };

        Ok(self.location.state == BackendState::Full
            || self.location.stopped
            || self.location.free_bytes().is_some_and(|free| free < bytes))
    }
}
