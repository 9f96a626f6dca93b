//! A seeded model of two clients that share a file, a lock and a counter through failovers.
//!
//! It uses the real rules, logs, roster and lock table; the parent module defines their terms. Only
//! the leader's storage is modelled. A successor gets the replicated metadata (the rows) from any
//! moment since it was last published. It gets the file's data from any moment between its last
//! sync and those rows.
//!
//! Each [`Mutant`] removes one safeguard, which the model must notice.

use std::sync::Arc;
use std::time::Instant;

use cairnfs_base::types::{Ino, Timestamp};
use cairnfs_metadata::{ClientId, Intent, WriteMark};

use super::roster::Roster;
use super::rules::{FileFacts, Verdict, Writer, decide_change, needs_intent};
use super::shared_files::Tenure;
use super::write_log::{Replay, UnansweredChange, WriteLog, WriteLogs};
use crate::forward::call::{Attempt, Call, CallNumber, Data, Edit, Fault, Reply};
use crate::forward::lock_table::{Lock, LockMode, LockTable};
use crate::handle::HandleId;
use crate::interface::{Position, WriteMode};
use crate::ops::attr::SetAttr;

const SEEDS: u64 = 5000;
const STEPS_PER_SEED: usize = 60;
const INO: Ino = Ino(2);
const NODES: [&str; 2] = ["b", "c"];
/// The ID that the roster would give to a client that it does not know.
const UNUSED_CLIENT: ClientId = ClientId(9);
const LOCK: Lock = Lock {
    ino: INO,
    owner: 1,
    is_flock: true,
    mode: LockMode::Exclusive,
    first: 0,
    last: Lock::END,
    pid: 1,
};

/// A safeguard that is removed from the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mutant {
    NoReceipts,
    NoIntents,
    NoMarks,
    UnpublishedMarks,
    NoGracePeriod,
}

/// The leader's replicated metadata, with one mark and one receipt for each node.
#[derive(Clone, Default)]
struct Rows {
    marks: [WriteMark; 2],
    /// The serial number of each node's last increment of the counter.
    receipts: [u64; 2],
    counter: u64,
    /// The index of the file's version at the time of these rows.
    version: usize,
}

struct Node {
    log: Arc<WriteLog>,
    serial: u64,
    /// An increment of the counter that has had no response.
    increment: Option<u64>,
    has_lock: bool,
}

impl Node {
    fn awaits_response(&self) -> bool {
        self.increment.is_some() || self.log.unanswered().is_some()
    }
}

/// A change of the file, with the node that sent it and its serial number there.
struct AppliedChange {
    node: usize,
    serial: u64,
    call: Call,
}

impl AppliedChange {
    fn is(&self, node: usize, serial: u64) -> bool {
        self.node == node && self.serial == serial
    }
}

/// One step of a run.
#[derive(Clone, Copy)]
enum Action {
    FailOver,
    Sync,
    /// A change by a program on the leader, which does not survive the leader.
    ChangeOnLeader,
    Increment,
    ToggleLock,
    Write,
}

impl Action {
    /// Picks an action. Half of them are writes.
    fn random(random: &mut fastrand::Rng) -> Self {
        match random.u8(..14) {
            0 | 1 => Self::FailOver,
            2 | 3 => Self::Sync,
            4 => Self::ChangeOnLeader,
            5 => Self::Increment,
            6 => Self::ToggleLock,
            _ => Self::Write,
        }
    }
}

struct Model {
    mutant: Option<Mutant>,
    random: fastrand::Rng,
    nodes: [Node; 2],
    /// The file since its last sync. The last is the present one.
    versions: Vec<Vec<u8>>,
    synced_version: usize,
    rows: Rows,
    /// The rows that a successor may get.
    recoverable_rows: Vec<Rows>,
    tenure: Option<Tenure>,
    locks: LockTable,
    /// The changes in the order in which programs may have seen them.
    history: Vec<AppliedChange>,
    /// The number of increments that programs have requested, which the counter must equal.
    increments: u64,
}

/// The point up to which the leader runs a change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// The leader fails after it has recorded any intent, and before it changes the file.
    Interrupted,
    Finished,
}

/// Returns the index of the node whose mount is this client.
fn node_of(ClientId(number): ClientId) -> usize {
    number as usize
}

fn appends(call: &Call) -> bool {
    matches!(call, Call::Write { mode, .. } if mode.appends == Some(true))
}

/// Applies a write or a truncation to `file`. An `offset` overrides the position of a write.
fn apply(file: &mut Vec<u8>, call: &Call, offset: Option<u64>) {
    match call {
        Call::Write { at, data, .. } => {
            let default_offset = if appends(call) { file.len() as u64 } else { at.offset };
            let start = offset.unwrap_or(default_offset) as usize;
            let end = start + data.bytes().len();
            file.resize(file.len().max(end), 0);
            file[start..end].copy_from_slice(data.bytes());
        }
        Call::Edit { edit: Edit::SetAttributes(set), .. } => {
            file.resize(set.size.unwrap() as usize, 0);
        }
        _ => unreachable!(),
    }
}

impl Model {
    fn new(seed: u64, mutant: Option<Mutant>) -> Self {
        let node = |_| Node {
            log: WriteLogs::default().open(INO),
            serial: 0,
            increment: None,
            has_lock: false,
        };

        Self {
            mutant,
            random: fastrand::Rng::with_seed(seed),
            nodes: NODES.map(node),
            versions: vec![Vec::new()],
            synced_version: 0,
            rows: Rows::default(),
            recoverable_rows: vec![Rows::default()],
            tenure: None,
            locks: LockTable::default(),
            history: Vec::new(),
            increments: 0,
        }
    }

    fn is_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn file(&self) -> &Vec<u8> {
        self.versions.last().unwrap()
    }

    /// Notes the current rows as a state that a successor may recover.
    fn note_recoverable(&mut self) {
        self.rows.version = self.versions.len() - 1;
        self.recoverable_rows.push(self.rows.clone());
    }

    /// Makes the current rows durable, so that a successor cannot get earlier ones.
    fn publish(&mut self) {
        self.recoverable_rows.clear();
        self.note_recoverable();
    }

    fn sync(&mut self) {
        self.synced_version = self.versions.len() - 1;
        if let Some(tenure) = &mut self.tenure {
            tenure.is_synced = true;
        }
        self.publish();
    }

    fn change_file(&mut self, call: &Call, offset: Option<u64>) {
        let mut file = self.file().clone();
        apply(&mut file, call, offset);
        self.versions.push(file);
        self.note_recoverable();
    }

    /// Ends the tenure of any client other than `node`, after syncing its changes.
    fn prepare_for_writer(&mut self, node: Option<usize>) {
        let Some(tenure) = self.tenure.filter(|tenure| Some(node_of(tenure.client)) != node) else {
            return;
        };
        self.sync();
        self.tenure = None;

        if !self.is_mutant(Mutant::NoMarks) {
            let mark = &mut self.rows.marks[node_of(tenure.client)];
            *mark = WriteMark {
                durable_through: mark.durable_through.max(tenure.serial),
                intent: None,
            };
        }
        if self.is_mutant(Mutant::UnpublishedMarks) {
            self.note_recoverable();
        } else {
            self.publish();
        }
    }

    /// Runs the leader's side of a logged change.
    fn serve(
        &mut self,
        node: usize,
        call: &Call,
        number: CallNumber,
        progress: Progress,
    ) -> Result<Reply, String> {
        if number.attempt == Attempt::First {
            self.prepare_for_writer(Some(node));
        }

        let client = ClientId(node as u64);
        let mtime = Timestamp::default();
        let is_replay = matches!(number.attempt, Attempt::Replay { .. });
        let appends = appends(call) && !is_replay;
        let size = self.file().len() as u64;
        let writer = Writer::of_tenure(self.tenure, client);

        let facts = FileFacts { mark: self.rows.marks[node], writer, size, appends };
        let offset = match (decide_change(number, facts), call) {
            (Verdict::Apply, Call::Write { at, .. }) if is_replay => Some(at.offset),
            (Verdict::Apply, _) => None,
            (Verdict::Rewrite { offset }, _) => Some(offset),
            (Verdict::Skip, _) => {
                return Ok(Reply::Written { size_before: 0, appends: false, mtime });
            }
            (Verdict::NotApplied, _) => return Ok(Reply::NotApplied),
            (Verdict::Gap, _) => return Err("a replay has failed".to_owned()),
        };
        let size_before = if is_replay { size } else { offset.unwrap_or(size) };

        let is_unsynced = self.tenure.is_some_and(|tenure| !tenure.is_synced);
        let serial = self.tenure.map_or(0, |tenure| tenure.serial);
        self.tenure = Some(Tenure { client, serial, is_synced: false });
        if !is_replay && needs_intent(appends, is_unsynced) && !self.is_mutant(Mutant::NoIntents) {
            self.rows.marks[node].intent =
                Some(Intent { serial: number.serial, size: size_before });
            self.note_recoverable();
        }

        if progress == Progress::Finished {
            self.change_file(call, offset);
            self.tenure = Some(Tenure { client, serial: number.serial, is_synced: false });
            self.add_to_history(node, number.serial, call);
        }
        Ok(Reply::Written { size_before, appends, mtime })
    }

    /// Appends a change to the history, unless an earlier attempt has done so.
    fn add_to_history(&mut self, node: usize, serial: u64, call: &Call) {
        if !self.history.iter().any(|change| change.is(node, serial)) {
            self.history.push(AppliedChange { node, serial, call: call.clone() });
        }
    }

    fn random_change(&mut self) -> Call {
        let offset = self.random.u64(..12);
        if self.random.u8(..6) == 0 {
            let set = SetAttr { size: Some(offset), ..SetAttr::default() };
            return Call::Edit {
                ino: INO,
                edit: Edit::SetAttributes(set),
                writer: Some(HandleId(1)),
            };
        }

        let data = vec![self.random.u8(1..); self.random.usize(1..4)];
        let appends = Some(self.random.bool());
        Call::Write {
            at: Position { ino: INO, handle: HandleId(1), offset },
            data: Data::copy_of(&data),
            mode: WriteMode { is_mapped: false, revokes_privileges: false, appends },
        }
    }

    /// Sends a random change. One in five gets no answer, and may or may not have been applied.
    fn write(&mut self, node: usize) -> Result<(), String> {
        let call = self.random_change();
        self.nodes[node].serial += 1;
        let serial = self.nodes[node].serial;
        let log = Arc::clone(&self.nodes[node].log);
        log.begin(serial, &call);

        let is_answered = self.random.u8(..5) > 0;
        let finishes = is_answered || self.random.bool();
        let progress = if finishes { Progress::Finished } else { Progress::Interrupted };
        let number = CallNumber::logged(serial, Attempt::First);
        let answer = self.serve(node, &call, number, progress)?;
        if is_answered {
            log.resolve(serial, &call, Ok(answer));
            log.abandon_pending();
        }
        Ok(())
    }

    /// A change that is not idempotent, and shares a transaction with its receipt.
    fn increment(&mut self, node: usize, serial: u64) {
        if self.rows.receipts[node] != serial || self.is_mutant(Mutant::NoReceipts) {
            self.rows.counter += 1;
            self.rows.receipts[node] = serial;
            self.note_recoverable();
        }
    }

    fn try_lock(&mut self, node: usize) -> Result<(), String> {
        self.nodes[node].has_lock |= self.locks.set(node as u64, LOCK, None).is_ok();
        if self.nodes.iter().all(|node| node.has_lock) {
            return Err("two programs hold the lock".to_owned());
        }
        Ok(())
    }

    /// Replays a node's log on a new leader, repeats its unanswered change, and reclaims its lock.
    fn resume(&mut self, node: usize) -> Result<(), String> {
        let log = Arc::clone(&self.nodes[node].log);
        for Replay { change, min_size } in log.changes_to_replay() {
            let attempt = Attempt::Replay { min_size };
            let number = CallNumber::logged(change.serial, attempt);
            self.serve(node, &change.call, number, Progress::Finished)?;
        }

        if let Some(UnansweredChange { serial, call }) = log.unanswered() {
            let number = CallNumber::logged(serial, Attempt::Repeat);
            match self.serve(node, &call, number, Progress::Finished)? {
                Reply::NotApplied => {
                    // The program sends it again, so the file must not have it.
                    self.history.retain(|change| !change.is(node, serial));
                    log.resolve(serial, &call, Err(Fault::NotRun));
                }
                answer => log.resolve(serial, &call, Ok(answer)),
            }
            log.abandon_pending();
        }

        let held = if self.nodes[node].has_lock { vec![LOCK] } else { Vec::new() };
        if !self.locks.reclaim(node as u64, held).is_empty() {
            return Err("a lock was lost".to_owned());
        }
        Ok(())
    }

    /// Starts a new leader from a state that a crash could leave, and lets both clients resume.
    fn fail_over(&mut self) -> Result<(), String> {
        self.rows = self.recoverable_rows[self.random.usize(..self.recoverable_rows.len())].clone();
        let version = self.random.usize(self.synced_version..=self.rows.version);
        self.versions = vec![self.versions[version].clone()];
        self.synced_version = 0;
        self.publish();
        self.tenure = None;
        self.locks = LockTable::default();

        let now = Instant::now();
        let mut roster = Roster::default();
        for (node, name) in NODES.iter().enumerate() {
            roster.add_previous_client(ClientId(node as u64), name, now);
        }

        let first = self.random.usize(..2);
        for node in [first, 1 - first] {
            let client = ClientId(node as u64);
            let session = node as u64;
            roster.connect(Some(client), UNUSED_CLIENT, NODES[node], session, now);
            self.resume(node)?;
            roster.end_reclaim(client, session);

            if (roster.is_complete() || self.is_mutant(Mutant::NoGracePeriod)) && self.random.bool()
            {
                self.try_lock(node)?;
            }
        }

        for node in 0..2 {
            if let Some(serial) = self.nodes[node].increment.take() {
                self.increment(node, serial);
                self.publish();
            }
        }
        self.check()
    }

    /// Checks that each change has taken effect once, in the order of the history.
    fn check(&self) -> Result<(), String> {
        if self.rows.counter != self.increments {
            return Err("a call was applied twice".to_owned());
        }

        let mut expected = Vec::new();
        for change in &self.history {
            apply(&mut expected, &change.call, None);
        }

        if *self.file() != expected {
            return Err(format!("the file is {:?} instead of {expected:?}", self.file()));
        }
        Ok(())
    }

    /// Syncs the file. Half of the time, the response is lost, so that the node keeps its log.
    fn sync_from(&mut self, node: usize) {
        let log = Arc::clone(&self.nodes[node].log);
        let through = log.last_serial();
        self.sync();
        if self.random.bool() {
            log.note_durable(through);
        }
    }

    fn change_on_leader(&mut self) {
        let call = self.random_change();
        self.prepare_for_writer(None);
        self.change_file(&call, None);
        self.sync();
        self.history.push(AppliedChange { node: NODES.len(), serial: 0, call });
    }

    fn step(&mut self) -> Result<(), String> {
        let node = self.random.usize(..2);
        match Action::random(&mut self.random) {
            Action::FailOver => return self.fail_over(),
            Action::Sync => self.sync_from(node),
            Action::ChangeOnLeader => self.change_on_leader(),
            // The remaining actions need a program that is not blocked in a call.
            _ if self.nodes[node].awaits_response() => {}
            Action::Increment => {
                self.increments += 1;
                self.nodes[node].increment = Some(self.increments);
                self.increment(node, self.increments);
            }
            Action::ToggleLock if self.nodes[node].has_lock => {
                self.nodes[node].has_lock = false;
                self.locks.remove_session(node as u64);
            }
            Action::ToggleLock => return self.try_lock(node),
            Action::Write => return self.write(node),
        }

        Ok(())
    }
}

fn first_violation(seeds: u64, mutant: Option<Mutant>) -> Option<String> {
    (0..seeds).find_map(|seed| {
        let mut model = Model::new(seed, mutant);
        let result =
            (0..STEPS_PER_SEED).try_for_each(|_| model.step()).and_then(|()| model.fail_over());
        result.err().map(|violation| format!("seed {seed}: {violation}"))
    })
}

#[test]
fn each_call_takes_effect_once_and_in_order() {
    assert_eq!(first_violation(SEEDS, None), None);
}

#[test]
fn model_notices_each_missing_safeguard() {
    for (mutant, violations) in [
        (Mutant::NoReceipts, &["applied twice"][..]),
        (Mutant::NoIntents, &["the file is"]),
        (Mutant::NoMarks, &["the file is", "a replay has failed"]),
        (Mutant::UnpublishedMarks, &["the file is", "a replay has failed"]),
        (Mutant::NoGracePeriod, &["hold the lock"]),
    ] {
        let found = first_violation(SEEDS, Some(mutant)).unwrap_or_default();
        assert!(violations.iter().any(|text| found.contains(text)), "{mutant:?}: {found}");
    }
}
