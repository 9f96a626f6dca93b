//! Lists pins, with the status of each replica and the reason for it.
//!
//! In field names, a place is a location. A replica's [`Standing`] says whether it counts towards
//! the policy. The `Shown*` types are the entries of a listing, as users see them.
//!
//! Statuses such as `queued` and `blocked` are not stored, but derived by planning the pin. A query
//! therefore filters in three steps of rising cost: an index range, a check of each record, and a
//! check of the planned result. A page examines and plans a bounded number of pins.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::{
    ContentRecord, CopyRecord, CopyState, PinOrder, PinRow, PinState, QueueRecord, VerifyMethod,
};
use serde::{Deserialize, Serialize};

use super::explain::missing;
use super::pin_sort::PinSort;
use super::queue_estimate::EstimateInput;
use super::status::ReplicationStatus;
use crate::error::ReplicationError;
use crate::machine::{
    CANCELLED, Candidate, Content, Job, Moment, Plan, Standing, Verdict, Work, plan,
};
use crate::replicator::Replicator;

/// Maximum rows examined per page.
const MAX_EXAMINED_ROWS: usize = 8192;
/// Maximum pins per page that are run through the planner to determine pending work.
const MAX_PLANNED_PINS: usize = 1024;
/// Maximum pins per page.
const MAX_PAGE_LEN: usize = 1000;
/// The position of the backend's id in a key of the index of damaged replicas.
const KEY_BACKEND_OFFSET: usize = 2;

/// Status of an existing or planned replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyStatus {
    /// Planned but not yet queued.
    Wanted,
    /// Waiting in its backend's queue.
    Queued,
    /// Being uploaded.
    Sending,
    /// Acknowledged by the backend but not verified.
    Claimed,
    /// Read back and checked against its hashes.
    Verified,
    /// Does not count until it is verified.
    Stale,
    /// Contains corrupt data.
    Corrupt,
    /// No longer exists on the backend.
    Lost,
    /// Good, but on a backend that is being drained.
    Draining,
    /// Needed, but cannot be created now.
    Blocked,
}

/// One replica in a pin listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ShownCopy {
    /// Location of the replica; `None` if no backend is available for it.
    pub backend: Option<BackendId>,
    /// Status of the replica.
    pub state: CopyStatus,
    /// Time at which the state was recorded; `None` for a replica that does not exist yet.
    pub at: Option<Timestamp>,
    /// Method by which the state was determined.
    pub method: Option<VerifyMethod>,
    /// Human-readable explanation; may be empty.
    pub reason: String,
}

/// A state by which to filter pins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PinFilter {
    /// Matches the pin's state relative to its policy.
    Pin(PinState),
    /// Matches the status of an existing or planned replica.
    Copy(CopyStatus),
}

const PIN_STATES: [PinState; 4] =
    [PinState::BelowMin, PinState::BelowTarget, PinState::AtTarget, PinState::OverMax];
const COPY_STATES: [(&str, CopyStatus); 10] = [
    ("wanted", CopyStatus::Wanted),
    ("queued", CopyStatus::Queued),
    ("sending", CopyStatus::Sending),
    ("claimed", CopyStatus::Claimed),
    ("verified", CopyStatus::Verified),
    ("stale", CopyStatus::Stale),
    ("corrupt", CopyStatus::Corrupt),
    ("lost", CopyStatus::Lost),
    ("draining", CopyStatus::Draining),
    ("blocked", CopyStatus::Blocked),
];

impl FromStr for PinFilter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(state) = PIN_STATES.into_iter().find(|state| state.as_str() == text) {
            return Ok(Self::Pin(state));
        }
        if let Some((_, status)) = COPY_STATES.iter().find(|(name, _)| *name == text) {
            return Ok(Self::Copy(*status));
        }

        let pins = PIN_STATES.into_iter().map(PinState::as_str);
        let names: Vec<&str> = pins.chain(COPY_STATES.iter().map(|(name, _)| *name)).collect();
        Err(format!("`{text}` is not a state: use one of {}", names.join(", ")))
    }
}

impl CopyStatus {
    pub fn name(self) -> &'static str {
        COPY_STATES.iter().find(|(_, state)| *state == self).map_or("", |(name, _)| name)
    }
}

impl fmt::Display for CopyStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Filter, order and page of a pin listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PinQuery {
    /// Required state.
    pub state: Option<PinFilter>,
    /// Backend that must hold a replica. A replica status in `state` then applies to this backend.
    pub backend: Option<BackendId>,
    /// Minimum size in bytes, inclusive.
    pub min_size: Option<u64>,
    /// Maximum size in bytes, inclusive.
    pub max_size: Option<u64>,
    /// Earliest creation time, inclusive, in seconds since the Unix epoch.
    pub since_s: Option<i64>,
    /// Latest creation time, inclusive, in seconds since the Unix epoch.
    pub until_s: Option<i64>,
    /// Half-open range of binary CIDs.
    pub cids: Option<(Vec<u8>, Vec<u8>)>,
    /// Sort order; `None` uses the order of the most selective index.
    pub sort: Option<PinSort>,
    /// Maximum number of pins to return.
    pub limit: usize,
    /// Cursor from the previous page.
    pub after: Option<Vec<u8>>,
}

/// One pin in a listing.
#[derive(Debug, Clone, Serialize)]
pub struct ShownPin {
    /// Root CID.
    #[serde(serialize_with = "serialize_cid")]
    pub cid: Cid,
    /// Logical size in bytes.
    pub size: u64,
    /// Number of files that reference the content.
    pub files: u64,
    /// Time at which the content was first stored in the volume.
    pub created: Timestamp,
    /// State relative to the policy.
    pub pin: PinState,
    /// Overall replication status.
    pub status: ReplicationStatus,
    /// Number of distinct replicas that count.
    pub have: usize,
    /// Target number of replicas.
    pub target: usize,
    /// Existing and planned replicas.
    pub copies: Vec<ShownCopy>,
    /// Description of the missing replicas and the cause; empty if none is missing.
    pub missing: String,
    /// The pin's queue entry, if it has one.
    pub queue: Option<ShownRow>,
}

/// A pin's entry in the replication queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ShownRow {
    /// Time at which the pin was first queued.
    pub since: Timestamp,
    /// Number of attempts that did not reach the target.
    pub attempts: u32,
    /// Earliest time of the next attempt; `None` if it is due now.
    pub next_try: Option<Timestamp>,
    /// Whether the user has suspended work on the pin.
    pub cancelled: bool,
    /// Reason why the last attempt failed or the pin is blocked; may be empty.
    pub reason: String,
    /// Estimated seconds to completion; `None` if unknown.
    pub eta_s: Option<u64>,
    /// Backends that must return, be resumed or gain free space before an estimate is possible.
    pub waits_for: Vec<BackendId>,
    /// Human-readable description of the pending work; never empty.
    pub waits: String,
}

impl ShownRow {
    /// Builds the entry for the queue row in `input`, with its estimate.
    fn new(input: &EstimateInput<'_>) -> Self {
        let row = input.row;
        let estimate = input.estimate();
        Self {
            since: row.since,
            attempts: row.attempts,
            next_try: (row.not_before > input.moment.now).then_some(row.not_before),
            cancelled: input.cancelled,
            eta_s: estimate.eta.and_then(whole_seconds),
            waits_for: estimate.waits_for,
            waits: estimate.waits,
            reason: row.last_error.clone(),
        }
    }
}

/// Converts a duration to seconds, rounding up.
pub(crate) fn whole_seconds(time: Duration) -> Option<u64> {
    u64::try_from(time.as_millis().div_ceil(1000)).ok()
}

fn serialize_cid<S: serde::Serializer>(cid: &Cid, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(cid)
}

/// One page of a pin listing.
#[derive(Debug, Clone, Default)]
pub struct ShownPins {
    /// The pins on this page.
    pub pins: Vec<ShownPin>,
    /// Number of rows examined.
    pub examined: usize,
    /// Cursor for the next page; `None` on the last page.
    pub next: Option<Vec<u8>>,
}

/// The status of a replica, and its human-readable reason, which may be empty.
pub(super) struct ExplainedStatus {
    pub status: CopyStatus,
    reason: String,
}

impl CopyStatus {
    fn because(self, reason: impl Into<String>) -> ExplainedStatus {
        ExplainedStatus { status: self, reason: reason.into() }
    }

    fn without_reason(self) -> ExplainedStatus {
        self.because(String::new())
    }
}

impl ShownCopy {
    /// Returns the entry for a replica that has no record yet.
    fn unrecorded(backend: Option<BackendId>, explained: ExplainedStatus) -> Self {
        Self { backend, state: explained.status, at: None, method: None, reason: explained.reason }
    }

    fn recorded(copy: &CopyRecord, explained: ExplainedStatus) -> Self {
        Self {
            backend: Some(copy.backend.clone()),
            state: explained.status,
            at: Some(copy.at),
            method: Some(copy.method),
            reason: explained.reason,
        }
    }
}

/// Returns the status of each existing, former and planned replica of a content. Statuses that are
/// not stored are derived from the planner's `verdict`, the content's queue `row`, and its queued
/// and running tasks in `work`. `moment` supplies the locations and the time.
#[must_use]
pub(crate) fn copy_statuses(
    content: &Content<'_>,
    verdict: &Verdict,
    row: Option<&QueueRecord>,
    work: &[Work],
    moment: &Moment<'_>,
) -> Vec<ShownCopy> {
    let (jobs, stuck_reason) = match &verdict.plan {
        Plan::Act(jobs) => (jobs.as_slice(), ""),
        Plan::Stuck(reason) => (&[][..], reason.as_str()),
        Plan::Satisfied => (&[][..], ""),
    };

    let target = usize::from(content.policy.target);
    let mut shown = Vec::new();
    for location in &moment.places.all {
        let copy = content.record.copies.iter().find(|copy| copy.backend == location.id);
        let task = work.iter().find(|work| work.place == location.id);
        let job = match task {
            Some(task) => Some(task.job),
            None => jobs.iter().find(|(id, _)| *id == location.id).map(|(_, job)| *job),
        };

        if let Some(copy) = copy
            && let Some((_, standing)) = moment.places.standing(copy)
            && standing != Standing::Released
        {
            let status = recorded_status(copy, standing, job, location.draining, stuck_reason);
            shown.push(ShownCopy::recorded(copy, status));
        } else if job.is_some_and(|job| job != Job::Release) {
            let status = planned_status(task, location, row, moment.now);
            shown.push(ShownCopy::unrecorded(Some(location.id.clone()), status));
        }
    }

    // No backend is available for the remaining replicas.
    let missing = if jobs.is_empty() { target.saturating_sub(verdict.copies) } else { 0 };
    let reason = if stuck_reason.is_empty() {
        "every eligible location has one: add a backend"
    } else {
        stuck_reason
    };
    for _ in 0..missing {
        shown.push(ShownCopy::unrecorded(None, CopyStatus::Blocked.because(reason)));
    }

    shown
}

/// Returns the status of a replica that does not exist yet.
fn planned_status(
    task: Option<&Work>,
    location: &Candidate,
    row: Option<&QueueRecord>,
    now: Timestamp,
) -> ExplainedStatus {
    match task {
        // A task that is "in hand" is running.
        Some(work) if work.in_hand => return CopyStatus::Sending.without_reason(),
        Some(_) => return CopyStatus::Queued.without_reason(),
        None => {}
    }

    if location.paused {
        return CopyStatus::Blocked.because("paused (`cairn queue resume`)");
    }

    // An attempt at this location has failed, and its retry delay has not yet passed.
    if let Some(row) = row
        && !row.cancelled
        && let Some(tries) = row.tried(&location.id)
        && tries.not_before > now
    {
        return CopyStatus::Blocked.because(tries.error.clone());
    }

    // The pin as a whole may be delayed too.
    match row.filter(|row| row.not_before > now) {
        Some(row) if row.cancelled => {
            CopyStatus::Blocked.because(format!("{CANCELLED} (`cairn queue retry`)"))
        }
        Some(row) if !row.last_error.is_empty() => {
            CopyStatus::Blocked.because(row.last_error.clone())
        }
        _ => CopyStatus::Wanted.without_reason(),
    }
}

/// Returns the status of a replica that has a record. `job` is the work that is pending on it, and
/// `stuck_reason` says why the pin's plan cannot proceed, or is empty.
pub(super) fn recorded_status(
    copy: &CopyRecord,
    standing: Standing,
    job: Option<Job>,
    draining: bool,
    stuck_reason: &str,
) -> ExplainedStatus {
    let pending = match job {
        Some(Job::Verify) => "verification pending",
        Some(Job::Audit) => "audit pending",
        Some(Job::Send | Job::Repair) => "repair pending",
        Some(Job::Release) => "release pending",
        None => "",
    };

    match (standing, copy.state) {
        (Standing::Stale, _) => {
            let text = "its backend was unreachable for too long; it counts again once verified";
            CopyStatus::Stale.because(text)
        }
        (Standing::Uncounted, _) => {
            let text = "its backend has been unreachable for too long, or is not durable";
            CopyStatus::Stale.because(text)
        }
        (_, CopyState::Corrupt) => CopyStatus::Corrupt.because(pending),
        (_, CopyState::Lost) => CopyStatus::Lost.because(pending),
        (_, CopyState::Claimed | CopyState::Verified | CopyState::Released) if draining => {
            let reason = if pending.is_empty() { stuck_reason } else { pending };
            CopyStatus::Draining.because(reason)
        }
        (_, CopyState::Verified) => CopyStatus::Verified.because(pending),
        (_, CopyState::Claimed | CopyState::Released) => CopyStatus::Claimed.because(pending),
    }
}

impl PinQuery {
    /// Returns the index range to read.
    fn order(&self) -> PinOrder {
        self.sort.map_or_else(|| self.found_by(), |sort| sort.order(self))
    }

    /// Returns the most selective index range for the filter.
    pub(crate) fn found_by(&self) -> PinOrder {
        if let Some((from, to)) = &self.cids {
            return PinOrder::ByCid(from.clone(), to.clone());
        }

        let backend = self.backend.clone().filter(|id| !id.is_local());
        let all_on_backend = || backend.map_or_else(PinOrder::all, PinOrder::At);
        match self.state {
            Some(PinFilter::Pin(PinState::AtTarget)) | None => all_on_backend(),
            Some(PinFilter::Pin(state)) => PinOrder::InState(state),
            Some(PinFilter::Copy(state)) => match state {
                CopyStatus::Queued | CopyStatus::Sending => PinOrder::Waiting,
                CopyStatus::Wanted | CopyStatus::Blocked => PinOrder::ByRisk,
                CopyStatus::Corrupt => PinOrder::Damaged(CopyState::Corrupt, self.backend.clone()),
                CopyStatus::Lost => PinOrder::Damaged(CopyState::Lost, self.backend.clone()),
                CopyStatus::Claimed
                | CopyStatus::Verified
                | CopyStatus::Stale
                | CopyStatus::Draining => all_on_backend(),
            },
        }
    }

    /// Returns whether `key` is a valid cursor for this query.
    #[must_use]
    pub fn has(&self, key: &[u8]) -> bool {
        self.order().has(key)
    }

    /// Returns whether `root` is within the CID filter.
    fn is_in_cid_range(&self, root: &Cid) -> bool {
        self.cids.as_ref().is_none_or(|(from, to)| (from..to).contains(&&root.to_bytes()))
    }

    /// Prefilters a pin by its record alone. [`PinQuery::matches`] makes the final decision.
    #[must_use]
    pub fn may_match(&self, record: &ContentRecord, moment: &Moment<'_>) -> bool {
        let has_size = self.min_size.is_none_or(|min| record.size >= min)
            && self.max_size.is_none_or(|max| record.size <= max);
        let has_age = self.since_s.is_none_or(|since| record.created_s >= since)
            && self.until_s.is_none_or(|until| record.created_s <= until);
        if !has_size || !has_age {
            return false;
        }

        let is_selected = |id: &BackendId| self.backend.as_ref().is_none_or(|wanted| wanted == id);
        let mut copies = record.copies.iter().filter(|copy| is_selected(&copy.backend));
        let standing = |copy: &CopyRecord| moment.places.standing(copy);
        match self.state {
            None => self.backend.is_none() || copies.any(|copy| copy.state != CopyState::Released),
            Some(PinFilter::Pin(state)) => {
                record.pin == state
                    && (self.backend.is_none()
                        || copies.any(|copy| copy.state != CopyState::Released))
            }
            Some(PinFilter::Copy(state)) => match state {
                CopyStatus::Claimed => copies.any(|copy| copy.state == CopyState::Claimed),
                CopyStatus::Verified => copies.any(|copy| copy.state == CopyState::Verified),
                CopyStatus::Corrupt => copies.any(|copy| copy.state == CopyState::Corrupt),
                CopyStatus::Lost => copies.any(|copy| copy.state == CopyState::Lost),
                CopyStatus::Stale => copies.any(|copy| {
                    matches!(standing(copy), Some((_, Standing::Stale | Standing::Uncounted)))
                }),
                CopyStatus::Draining => copies.any(|copy| {
                    let location =
                        standing(copy).and_then(|(number, _)| moment.places.all.get(number));
                    location.is_some_and(|location| location.draining)
                }),
                // These statuses come from the plan, so the record cannot rule them out.
                CopyStatus::Wanted
                | CopyStatus::Queued
                | CopyStatus::Sending
                | CopyStatus::Blocked => true,
            },
        }
    }

    /// Returns whether `pin` matches the size, state and backend filters.
    #[must_use]
    pub fn matches(&self, pin: &ShownPin) -> bool {
        let is_selected = |copy: &ShownCopy| self.backend.is_none() || copy.backend == self.backend;
        let has_size = self.min_size.is_none_or(|min| pin.size >= min)
            && self.max_size.is_none_or(|max| pin.size <= max);
        if !has_size {
            return false;
        }

        // A recorded replica has a time, even if it is lost. One that is only planned has none.
        let exists = |copy: &ShownCopy| copy.at.is_some() && is_selected(copy);
        match self.state {
            None => self.backend.is_none() || pin.copies.iter().any(exists),
            Some(PinFilter::Pin(state)) => {
                pin.pin == state && (self.backend.is_none() || pin.copies.iter().any(exists))
            }
            Some(PinFilter::Copy(state)) => {
                pin.copies.iter().any(|copy| copy.state == state && is_selected(copy))
            }
        }
    }
}

impl Replicator {
    /// Builds the listing entries for `pins`.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn show_pins(
        &self,
        pins: &[(Cid, ContentRecord)],
    ) -> Result<Vec<ShownPin>, ReplicationError> {
        let shared = &self.shared;
        let locations = shared.registry.locations();
        let moment = shared.machine.moment(&locations);
        let roots: Vec<Cid> = pins.iter().map(|(root, _)| *root).collect();
        let queues = shared.machine.queues().lock();
        let work = queues.work(&roots);
        let paces = queues.paces();
        drop(queues);

        let mut shown = Vec::with_capacity(pins.len());
        for (root, record) in pins {
            let row = shared.namespace.queue_row(root)?;
            let policy = shared.machine.policy_of(record);
            let content = Content { root, record, policy: &policy };
            let verdict = plan(&content, &moment);
            let work = work.get(root).map_or(&[][..], Vec::as_slice);
            let target = usize::from(policy.target);
            shown.push(ShownPin {
                cid: *root,
                size: record.size,
                files: record.refs,
                created: Timestamp { seconds: record.created_s, nanoseconds: 0 },
                pin: record.pin,
                status: ReplicationStatus::of(record, row.as_ref(), !work.is_empty()),
                have: verdict.copies,
                target,
                copies: copy_statuses(&content, &verdict, row.as_ref(), work, &moment),
                missing: missing(verdict.copies, target, row.as_ref()),
                queue: row.as_ref().map(|row| {
                    ShownRow::new(&EstimateInput {
                        content: &content,
                        verdict: &verdict,
                        row,
                        work,
                        paces: &paces,
                        moment: &moment,
                        cancelled: shared.machine.is_cancelled(row),
                    })
                }),
            });
        }

        Ok(shown)
    }

    /// Returns one page of pins. The number of rows examined is bounded, so a page may be short or
    /// empty without being the last.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn list_pins(&self, query: &PinQuery) -> Result<ShownPins, ReplicationError> {
        let shared = &self.shared;
        let mut list = ShownPins::default();
        if self.is_known_empty(query) {
            return Ok(list);
        }

        let locations = shared.registry.locations();
        let moment = shared.machine.moment(&locations);
        let order = query.order();
        let mut after = query.after.clone();
        let limit = query.limit.clamp(1, MAX_PAGE_LEN);
        let mut planned = 0;
        if query.sort.is_some()
            && let Some(sorted) = self.sort_in_memory(query, &order, limit, &moment)?
        {
            return Ok(sorted);
        }

        loop {
            debug_assert!(list.pins.len() < limit, "the page is already full");
            let max_pins = (limit - list.pins.len()).min(MAX_PLANNED_PINS - planned);
            let max_examined = MAX_EXAMINED_ROWS - list.examined;
            let bounds = (max_pins, max_examined);
            let mut may_match = |root: &Cid, record: &ContentRecord| {
                query.is_in_cid_range(root) && query.may_match(record, &moment)
            };
            let page =
                shared.namespace.pins_page(&order, after.as_deref(), bounds, &mut may_match)?;
            list.examined += page.examined;
            planned += page.pins.len();

            let pins: Vec<(Cid, ContentRecord)> = page
                .pins
                .into_iter()
                .filter(|pin| is_first_entry(pin, &order))
                .map(|pin| (pin.root, pin.record))
                .collect();
            list.pins.extend(self.show_pins(&pins)?.into_iter().filter(|pin| query.matches(pin)));
            list.next = page.next;

            if list.next.is_none()
                || list.pins.len() >= limit
                || list.examined >= MAX_EXAMINED_ROWS
                || planned >= MAX_PLANNED_PINS
            {
                return Ok(list);
            }
            after.clone_from(&list.next);
        }
    }

    /// Returns true if the counters show that nothing matches. This avoids reading a recently
    /// emptied index, which is slow until it is compacted.
    fn is_known_empty(&self, query: &PinQuery) -> bool {
        let stats = self.shared.namespace.stats();
        let is_planned = matches!(
            query.state,
            Some(PinFilter::Copy(
                CopyStatus::Wanted | CopyStatus::Queued | CopyStatus::Sending | CopyStatus::Blocked
            ))
        );
        // The per-backend counters do not include replicas that are only planned.
        let counted_backend = if is_planned { None } else { query.backend.as_ref() };
        let copies_on = |id: &BackendId| stats.backends.get(id).map_or(0, |(copies, _)| *copies);
        // Nor do they include corrupt or lost ones.
        if counted_backend.is_some_and(|id| copies_on(id) == 0) && stats.corrupt + stats.lost == 0 {
            return true;
        }

        let counts = || self.shared.registry.locations().count(&stats);
        match query.state {
            Some(PinFilter::Pin(state)) => stats.pins_by_state[state as usize] == 0,
            Some(PinFilter::Copy(CopyStatus::Corrupt)) => stats.corrupt == 0,
            Some(PinFilter::Copy(CopyStatus::Lost)) => stats.lost == 0,
            Some(PinFilter::Copy(CopyStatus::Claimed)) => counts().claimed == 0,
            Some(PinFilter::Copy(CopyStatus::Verified)) => counts().verified == 0,
            Some(PinFilter::Copy(CopyStatus::Draining)) => counts().draining == 0,
            Some(PinFilter::Copy(CopyStatus::Stale)) => counts().stale == 0,
            Some(PinFilter::Copy(_)) | None => stats.pins == 0,
        }
    }
}

/// Returns whether this index entry is the pin's first, so that a pin with bad replicas on several
/// backends is listed once.
fn is_first_entry(pin: &PinRow, order: &PinOrder) -> bool {
    let PinOrder::Damaged(state, None) = order else { return true };
    let damaged = pin.record.copies.iter().filter(|copy| copy.state == *state);
    let first_backend = damaged.map(|copy| copy.backend.as_str()).min().unwrap_or_default();
    // In the key, the backend's id is followed by a zero byte.
    let id_end = KEY_BACKEND_OFFSET + first_backend.len();
    pin.key.get(KEY_BACKEND_OFFSET..id_end).is_some_and(|id| id == first_backend.as_bytes())
        && pin.key.get(id_end) == Some(&0)
}
