//! The changes that a client has made to its open files, and that are not durable yet. Each is
//! identified by a rising serial number.
//!
//! The leader answers a write before it is replicated, so a failover can lose it. The client
//! therefore keeps each file's changes, in the order in which they were applied, until a sync has
//! made them durable. After a failover it replays them on the new leader.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnfs_base::types::{Ino, Timestamp};
use parking_lot::Mutex;

use crate::forward::call::{Call, Creation, Edit, Outcome, Reply};
use crate::handle::HandleId;
use crate::ops::attr::SetAttr;

/// A change that the leader has answered.
#[derive(Clone)]
pub(in crate::forward) struct LoggedChange {
    pub serial: u64,
    /// The change. For a write, its position is the offset at which it was applied.
    pub call: Call,
    /// The size of the file before a write, and otherwise 0.
    pub size_before: u64,
}

/// A change that was sent and has no outcome yet.
pub(in crate::forward) struct UnansweredChange {
    pub serial: u64,
    pub call: Call,
}

/// A logged change that is to be sent to a new leader.
pub(in crate::forward) struct Replay {
    pub change: LoggedChange,
    /// The smallest size that the file can have when the change is replayed. It allows for later
    /// truncations, which the new leader may have already.
    pub min_size: u64,
}

/// The one change to the file that is in flight.
struct PendingChange {
    serial: u64,
    call: Call,
    /// Set when the change is answered, possibly to a reconnection that has repeated it.
    outcome: Option<Outcome>,
}

#[derive(Default)]
struct State {
    /// The creation of the file, until that is durable.
    creation: Option<Creation>,
    changes: VecDeque<LoggedChange>,
    /// The file's mtime after `changes`, unless they have left it alone.
    mtime: Option<Timestamp>,
    /// The serial number of the last change that is not durable, and not in the log either.
    last_unlogged: Option<u64>,
    pending: Option<PendingChange>,
    /// The highest serial number of a change that has been applied to the file.
    last_serial: u64,
    /// The memory that `changes` are charged.
    bytes: u64,
}

/// The log of one file, which its handles on this node share.
pub(in crate::forward) struct WriteLog {
    pub ino: Ino,
    /// Held by the change that is in flight, so that the log has the leader's order of changes.
    pub change_lock: tokio::sync::Mutex<()>,
    state: Mutex<State>,
    /// The memory of all logs.
    total_bytes: Arc<AtomicU64>,
}

/// Returns the size that a call truncates its file to, if it does.
fn truncated_size(call: &Call) -> Option<u64> {
    let Call::Edit { edit: Edit::SetAttributes(set), .. } = call else { return None };
    set.size
}

impl WriteLog {
    pub fn note_creation(&self, creation: Creation) {
        let mut state = self.state.lock();
        state.last_serial = state.last_serial.max(creation.serial);
        state.creation = Some(creation);
    }

    /// Records the change that is about to be sent. The caller must hold `change_lock`.
    pub fn begin(&self, serial: u64, call: &Call) {
        self.state.lock().pending =
            Some(PendingChange { serial, call: call.clone(), outcome: None });
    }

    /// Returns the change that was sent and has no outcome.
    pub fn unanswered(&self) -> Option<UnansweredChange> {
        let state = self.state.lock();
        let pending = state.pending.as_ref().filter(|pending| pending.outcome.is_none())?;
        Some(UnansweredChange { serial: pending.serial, call: pending.call.clone() })
    }

    /// Gives the change `serial` its outcome, and logs it if it has succeeded.
    pub fn resolve(&self, serial: u64, call: &Call, outcome: Outcome) {
        let mut state = self.state.lock();
        if let Ok(answer) = &outcome {
            self.push(&mut state, serial, call.clone(), answer);
        }
        if let Some(pending) = state.pending.as_mut().filter(|pending| pending.serial == serial) {
            pending.outcome = Some(outcome);
        }
    }

    /// Appends a change that has succeeded, unless the log already lacks an earlier one.
    fn push(&self, state: &mut State, serial: u64, mut call: Call, answer: &Reply) {
        debug_assert!(
            state.changes.back().is_none_or(|last| last.serial < serial),
            "the serial numbers of a log do not rise"
        );
        state.last_serial = state.last_serial.max(serial);
        if let Some(last_unlogged) = &mut state.last_unlogged {
            *last_unlogged = serial;
            return;
        }

        // With an empty log, the recorded mtime may be stale: another node may have changed the
        // file since the last sync.
        let previous_mtime = if state.changes.is_empty() { None } else { state.mtime };
        state.mtime = match answer {
            Reply::Written { mtime, .. } => Some(*mtime),
            Reply::Entry(entry) => Some(entry.record.mtime),
            _ => previous_mtime,
        };

        // An append is logged with the offset that the leader has chosen for it.
        let mut size = 0;
        if let Call::Write { at, .. } = &mut call
            && let Reply::Written { size_before, appends, .. } = answer
        {
            size = *size_before;
            if *appends {
                at.offset = size;
            }
        }

        state.bytes += call.log_bytes();
        self.total_bytes.fetch_add(call.log_bytes(), Ordering::Relaxed);
        state.changes.push_back(LoggedChange { serial, call, size_before: size });
    }

    /// Ends the change in flight if it has an outcome, and returns that.
    pub fn take_outcome(&self) -> Option<Outcome> {
        self.state.lock().pending.take_if(|pending| pending.outcome.is_some())?.outcome
    }

    /// Ends the change in flight, whose caller has stopped waiting.
    pub fn abandon_pending(&self) {
        self.state.lock().pending = None;
    }

    /// Returns the number to pass to [`Self::note_durable`] after a sync that begins now.
    pub fn last_serial(&self) -> u64 {
        self.state.lock().last_serial
    }

    /// Drops the changes up to the serial number `through`, which a sync has made durable.
    pub fn note_durable(&self, through: u64) {
        let mut state = self.state.lock();
        state.creation.take_if(|creation| creation.serial <= through);
        state.last_unlogged.take_if(|serial| *serial <= through);

        // While a change is in flight, the log keeps one earlier change even if it is durable. Its
        // replay shows a new leader that this client was the file's writer, which it needs to know
        // to decide whether the change in flight can be repeated (see `rules`).
        let durable_count = state.changes.partition_point(|change| change.serial <= through);
        let are_all_durable = durable_count == state.changes.len();
        let kept_count = usize::from(are_all_durable && state.pending.is_some());
        self.drop_first(&mut state, durable_count.saturating_sub(kept_count));
    }

    /// Frees the log although it is not durable. A failover then fails the file's dirty handles.
    pub fn discard(&self) {
        let mut state = self.state.lock();
        state.last_unlogged = Some(state.last_serial);
        self.drop_all(&mut state);
    }

    /// Empties the log, because its changes are durable or their loss has been reported.
    pub fn clear(&self) {
        let mut state = self.state.lock();
        state.last_unlogged = None;
        self.drop_all(&mut state);
    }

    fn drop_all(&self, state: &mut State) {
        state.creation = None;
        self.drop_first(state, state.changes.len());
    }

    fn drop_first(&self, state: &mut State, count: usize) {
        let bytes: u64 = state.changes.drain(..count).map(|change| change.call.log_bytes()).sum();
        debug_assert!(state.bytes >= bytes, "a logged change was not counted");
        state.bytes -= bytes;

        let previous_total = self.total_bytes.fetch_sub(bytes, Ordering::Relaxed);
        debug_assert!(previous_total >= bytes, "the total of the logs lacks this log's share");
    }

    /// Returns whether every change is durable.
    pub fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.creation.is_none() && state.changes.is_empty() && state.last_unlogged.is_none()
    }

    /// Returns whether the log has every change that is not durable.
    pub fn can_replay(&self) -> bool {
        self.state.lock().last_unlogged.is_none()
    }

    pub fn creation(&self) -> Option<Creation> {
        self.state.lock().creation.clone()
    }

    /// Returns the change that gives the file its mtime back after a replay.
    pub fn mtime_to_restore(&self) -> Option<LoggedChange> {
        let state = self.state.lock();
        let serial = state.changes.back()?.serial;
        let set = SetAttr { mtime: Some(Some(state.mtime?)), ..SetAttr::default() };

        // A `writer` makes this a logged change. Its value is not used, because the leader replays
        // through a handle of its own.
        let writer = Some(HandleId(0));
        let call = Call::Edit { ino: self.ino, edit: Edit::SetAttributes(set), writer };
        Some(LoggedChange { serial, call, size_before: 0 })
    }

    /// Returns the changes in the order in which they were applied.
    pub fn changes_to_replay(&self) -> Vec<Replay> {
        let state = self.state.lock();
        // Walk backwards, tracking the smallest size to which any later change truncates the file.
        let pending = state.pending.as_ref().and_then(|pending| truncated_size(&pending.call));
        let mut later_truncation = pending.unwrap_or(u64::MAX);

        let mut changes = Vec::new();
        for change in state.changes.iter().rev() {
            let min_size = change.size_before.min(later_truncation);
            changes.push(Replay { change: change.clone(), min_size });
            later_truncation =
                later_truncation.min(truncated_size(&change.call).unwrap_or(u64::MAX));
        }
        changes.reverse();
        changes
    }
}

impl Drop for WriteLog {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.state.get_mut().bytes, Ordering::Relaxed);
    }
}

/// The log of an open file, with the number of handles that share it.
struct SharedLog {
    log: Arc<WriteLog>,
    handles: usize,
}

/// The logs of all open files.
#[derive(Default)]
pub(in crate::forward) struct WriteLogs {
    open: Mutex<HashMap<Ino, SharedLog>>,
    total_bytes: Arc<AtomicU64>,
}

impl WriteLogs {
    /// Returns the log for a new handle.
    pub fn open(&self, ino: Ino) -> Arc<WriteLog> {
        let new_log = || WriteLog {
            ino,
            change_lock: tokio::sync::Mutex::default(),
            state: Mutex::default(),
            total_bytes: Arc::clone(&self.total_bytes),
        };

        let mut open = self.open.lock();
        let shared =
            open.entry(ino).or_insert_with(|| SharedLog { log: Arc::new(new_log()), handles: 0 });
        shared.handles += 1;
        Arc::clone(&shared.log)
    }

    /// Notes the release of a handle, and drops the file's log with the last one.
    pub fn close(&self, ino: Ino) {
        let mut open = self.open.lock();
        let Some(SharedLog { handles, .. }) = open.get_mut(&ino) else { return };
        debug_assert!(*handles > 0, "a log has outlived its last handle");
        *handles -= 1;
        if *handles == 0 {
            open.remove(&ino);
        }
    }

    pub fn is_open(&self, ino: Ino) -> bool {
        self.open.lock().contains_key(&ino)
    }

    pub fn open_files(&self) -> Vec<Ino> {
        self.open.lock().keys().copied().collect()
    }

    /// Returns the memory that all logs take.
    pub fn bytes(&self) -> u64 {
        self.total_bytes.load(Ordering::Relaxed)
    }

    /// Returns the log that takes the most memory, unless all are empty.
    pub fn largest(&self) -> Option<Arc<WriteLog>> {
        let open = self.open.lock();
        let logs = open.values().map(|SharedLog { log, .. }| (log.state.lock().bytes, log));
        let (bytes, log) = logs.max_by_key(|(bytes, _)| *bytes)?;
        (bytes > 0).then(|| Arc::clone(log))
    }
}
