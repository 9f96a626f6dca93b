//! The history of scheduled runs, kept in `schedules.json`, and the runs in progress.
//!
//! A schedule has no timer of its own. Its next run is computed from its [`ScheduleRecord`]: one
//! interval after the last success, or after a growing delay if the last run failed. The nodes of a
//! cluster exchange their records, and the most recent one wins.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_archive::backup::schedule::{ScheduleSpec, ScheduleTask, Timing};
use cairnfs_base::runtime::replace_file;
use cairnfs_base::types::Timestamp;
use cairnfs_base::types::input::time::rfc3339;
use jiff::tz::TimeZone;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::protocol::operations::schedule::{RunProgress, RunResult, ScheduleRun};

const FORMAT: u32 = 1;
/// Number of runs that are kept per schedule.
const MAX_RUNS: usize = 100;
/// The delay after a first failure. It doubles with each further one, up to the interval.
const RETRY_DELAY: Duration = Duration::from_mins(15);
/// The most times that the delay doubles, which keeps the shift from overflowing.
const MAX_DOUBLINGS: u32 = 16;
/// The time by which a run may lie more than one interval ahead, as after a change of the time
/// zone's offset.
const CLOCK_TOLERANCE: Duration = Duration::from_hours(2);
const FILE_MODE: u32 = 0o600;
/// The least time by which a run must be late to count as overdue.
const MIN_LATENESS: Duration = Duration::from_mins(1);

/// The subject of a schedule's alarms is this prefix, followed by the schedule's name.
pub const ALARM_PREFIX: &str = "schedule:";
/// Separates the schedule's name from the node's in the subject of an alarm about another node's
/// schedule. Neither name can contain it.
pub const NODE_SEPARATOR: char = '@';

/// The deadline that a node publishes for a schedule that only it can run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deadline {
    pub name: String,
    pub task: ScheduleTask,
    /// When the next successful run is due.
    pub due: Timestamp,
    /// When the other nodes consider the schedule overdue.
    pub overdue_after: Timestamp,
}

/// The deadlines of the other nodes' schedules, by the name of the node.
pub type RemoteDeadlines = BTreeMap<String, Vec<Deadline>>;

/// The stored state of one schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleRecord {
    /// The schedule's task, directory and target. The record starts over when they change.
    subject: String,
    /// When the schedule was first seen.
    since: Timestamp,
    /// The start of the last run that succeeded or was skipped.
    pub succeeded: Option<Timestamp>,
    /// The end of the last failed run, and the number of failures since the last success.
    failed: Option<(Timestamp, u32)>,
    /// When the cause of a failure was last found to be gone, without a run.
    #[serde(skip_serializing_if = "Option::is_none")]
    cleared: Option<Timestamp>,
    /// When the disk of a removable target was last seen.
    #[serde(skip_serializing_if = "Option::is_none")]
    target_seen: Option<Timestamp>,
    /// The ID and the fingerprint of the last backup.
    pub backup: Option<(String, String)>,
    /// The most recent runs, oldest first.
    pub runs: Vec<ScheduleRun>,
}

fn add_seconds(time: Timestamp, by: Duration) -> Timestamp {
    let seconds = time.seconds.saturating_add(by.as_secs().try_into().unwrap_or(i64::MAX));
    Timestamp { seconds, nanoseconds: 0 }
}

/// Returns when a run that is `due` becomes overdue: one interval later, but at least
/// [`MIN_LATENESS`].
fn overdue_after(due: Timestamp, timing: Timing) -> Timestamp {
    add_seconds(due, timing.every.max(MIN_LATENESS))
}

impl ScheduleRecord {
    /// Returns when a successful run is due. A first snapshot or backup without a time of day is
    /// due at once; the other tasks have nothing to check yet.
    fn due(&self, task: ScheduleTask, timing: Timing, zone: &TimeZone) -> Timestamp {
        let makes_copy = matches!(task, ScheduleTask::Snapshot | ScheduleTask::Backup);
        match self.succeeded {
            Some(last) => timing.after(last, zone),
            None if !makes_copy => timing.after(self.since, zone),
            None if timing.at.is_none() => self.since,
            // The first copy waits for the next occurrence of its time of day.
            None => Timing { every: Duration::from_hours(24), ..timing }.after(self.since, zone),
        }
    }

    /// Returns when the next run starts. Missed runs are made up by a single one.
    pub fn next(&self, task: ScheduleTask, timing: Timing, now: Timestamp) -> Timestamp {
        let next = match self.failed {
            // Damage does not pass by itself, and finding it again reads the whole target.
            Some((failed_at, _)) if self.last_failure_result() == Some(RunResult::Damaged) => {
                add_seconds(failed_at, timing.every)
            }
            Some((failed_at, count)) => {
                let doublings = count.saturating_sub(1).min(MAX_DOUBLINGS);
                let delay = RETRY_DELAY.saturating_mul(1 << doublings);
                add_seconds(failed_at, delay.min(timing.every))
            }
            None => self.due(task, timing, &TimeZone::system()),
        };

        // Further ahead than one interval means that the clock was set back.
        let limit = add_seconds(now, timing.every + CLOCK_TOLERANCE);
        if next.seconds > limit.seconds { now } else { next }
    }

    /// Returns when a successful run was due, if the schedule is overdue at `now`.
    pub fn overdue(&self, task: ScheduleTask, timing: Timing, now: Timestamp) -> Option<Timestamp> {
        let due = self.due(task, timing, &TimeZone::system());
        (now.seconds > overdue_after(due, timing).seconds).then_some(due)
    }

    pub fn deadline(&self, spec: &ScheduleSpec, timing: Timing) -> Deadline {
        let due = self.due(spec.task, timing, &TimeZone::system());
        let max_away = spec.removable().map_or(Duration::ZERO, |removable| removable.max_away);
        let overdue_after = overdue_after(due, timing).max(add_seconds(due, max_away));
        Deadline { name: spec.name.clone(), task: spec.task, due, overdue_after }
    }

    /// Returns whether the last run started when the schedule was overdue, and did not finish.
    pub fn was_interrupted_while_overdue(&self, task: ScheduleTask, timing: Timing) -> bool {
        let limit = rfc3339(overdue_after(self.due(task, timing, &TimeZone::system()), timing));
        self.runs
            .last()
            .is_some_and(|run| run.result == RunResult::Interrupted && run.started > limit)
    }

    /// Records that the removable target is plugged in, unless that was done within `precision`.
    pub fn note_target_seen(&mut self, now: Timestamp, precision: Duration) {
        let is_recent = |seen: Timestamp| {
            (seen.seconds..=add_seconds(seen, precision).seconds).contains(&now.seconds)
        };
        if !self.target_seen.is_some_and(is_recent) {
            self.target_seen = Some(now);
        }
    }

    /// Returns since when a removable target that is absent counts as away. A visit that was too
    /// short for the run that was due does not count.
    pub fn target_away_since(&self, task: ScheduleTask, timing: Timing) -> Timestamp {
        let last_seen = self.target_seen.max(self.succeeded).unwrap_or(self.since);
        last_seen.min(self.due(task, timing, &TimeZone::system()))
    }

    /// Returns when the last run ended, if it found damage.
    pub fn damage_found_at(&self) -> Option<Timestamp> {
        let (failed_at, _) = self.failed?;
        (self.last_failure_result() == Some(RunResult::Damaged)).then_some(failed_at)
    }

    /// Records that the cause of the last run's failure is gone. The run stays in the history.
    pub fn forget_failure(&mut self, now: Timestamp) {
        if self.failed.take().is_some() {
            self.cleared = Some(now);
        }
    }

    /// Returns the last run, unless that succeeded. Interruptions do not count.
    pub fn failure(&self) -> Option<&ScheduleRun> {
        match self.failed {
            Some(_) => self.runs.iter().rfind(|run| run.result != RunResult::Interrupted),
            None => None,
        }
    }

    /// Returns when the outcome last changed: the start of a success, the end of a failure, or the
    /// time at which that was forgotten.
    fn last_activity(&self) -> Option<Timestamp> {
        self.succeeded.max(self.failed.map(|(failed_at, _)| failed_at)).max(self.cleared)
    }

    /// Returns whether this record has a later run than `other`. In a tie, the record that was
    /// created first wins.
    fn supersedes(&self, other: &Self) -> bool {
        let by_activity = self.last_activity().cmp(&other.last_activity());
        let by_age = other.since.cmp(&self.since);
        by_activity.then(by_age).is_gt()
    }

    fn last_failure_result(&self) -> Option<RunResult> {
        self.failure().map(|run| run.result)
    }

    /// Records a finished run, and drops the oldest beyond [`MAX_RUNS`].
    pub fn add(&mut self, run: ScheduleRun, started: Timestamp, ended: Timestamp) {
        match run.result {
            RunResult::Ok | RunResult::Skipped => {
                self.succeeded = Some(started);
                self.failed = None;
            }
            RunResult::Failed | RunResult::Damaged => {
                let failures = self.failed.map_or(1, |(_, count)| count.saturating_add(1));
                self.failed = Some((ended, failures));
            }
            RunResult::Interrupted => {}
        }

        // Of consecutive skipped runs, only the last is kept.
        self.runs.pop_if(|last| last.result == RunResult::Skipped && run.result == last.result);
        self.runs.push(run);
        self.runs.drain(..self.runs.len().saturating_sub(MAX_RUNS));
    }
}

/// The contents of `schedules.json`.
#[derive(Default, Serialize, Deserialize)]
struct ScheduleFile {
    format: u32,
    schedules: BTreeMap<String, ScheduleRecord>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    remote: RemoteDeadlines,
}

/// A run in progress, and the target that it uses.
pub struct ActiveRun {
    pub target: Option<String>,
    pub progress: RunProgress,
}

/// The state of a volume's schedules. A cluster's node keeps it when its role changes.
pub struct ScheduleLog {
    path: PathBuf,
    records: Mutex<BTreeMap<String, ScheduleRecord>>,
    /// The deadlines of the other nodes' schedules. Locked after `records`.
    remote: Mutex<RemoteDeadlines>,
    /// The runs in progress, by the name of their schedule.
    pub active: Mutex<BTreeMap<String, ActiveRun>>,
}

impl ScheduleLog {
    /// Loads the run history. If the file is missing or unreadable, the history starts empty.
    pub fn open(volume: &Path) -> Self {
        let path = volume.join("schedules.json");
        let read = std::fs::read(&path)
            .and_then(|json| Ok(serde_json::from_slice::<ScheduleFile>(&json)?));
        let stored = read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read schedules.json; the schedules' history is lost");
            }
            ScheduleFile::default()
        });
        let records = Mutex::new(stored.schedules);
        Self { path, records, remote: Mutex::new(stored.remote), active: Mutex::default() }
    }

    /// Changes the record of a schedule. `change` returns the result of this call, and whether the
    /// record must be stored.
    ///
    /// A schedule that is new, or has another task, directory or target, starts with an empty
    /// record.
    pub fn update<T>(
        &self,
        spec: &ScheduleSpec,
        now: Timestamp,
        change: impl FnOnce(&mut ScheduleRecord) -> (T, bool),
    ) -> T {
        let target = spec.location().map(|location| location.to_string()).unwrap_or_default();
        let subject = format!("{} {} {target}", spec.task.as_str(), spec.source_path());
        let mut records = self.records.lock();
        let record = records.entry(spec.name.clone()).or_default();
        let is_new = record.subject != subject;
        if is_new {
            *record = ScheduleRecord { subject, since: now, ..ScheduleRecord::default() };
        }

        let (value, is_changed) = change(record);
        if is_new || is_changed {
            self.store(&records);
        }
        value
    }

    /// Reads the record of a schedule, which is created as in [`Self::update`].
    pub fn read<T>(
        &self,
        spec: &ScheduleSpec,
        now: Timestamp,
        read: impl FnOnce(&ScheduleRecord) -> T,
    ) -> T {
        self.update(spec, now, |record| (read(record), false))
    }

    pub fn records(&self) -> BTreeMap<String, ScheduleRecord> {
        self.records.lock().clone()
    }

    /// Takes the records of another node that has run the same schedules more recently.
    pub fn merge(&self, theirs: BTreeMap<String, ScheduleRecord>) {
        let mut records = self.records.lock();
        let mut is_changed = false;
        for (name, new) in theirs {
            if let Some(own) = records.get_mut(&name)
                && own.subject == new.subject
                && new.supersedes(own)
            {
                // The fingerprint of a backup is valid only for the folder that has made it.
                *own = ScheduleRecord { backup: None, ..new };
                is_changed = true;
            }
        }

        if is_changed {
            self.store(&records);
        }
    }

    /// Returns the schedules of the other nodes, as they have last reported them.
    pub fn remote(&self) -> RemoteDeadlines {
        self.remote.lock().clone()
    }

    /// Returns another node that has a schedule of its own with this name.
    pub fn node_with(&self, name: &str) -> Option<String> {
        let remote = self.remote.lock();
        let found = remote
            .iter()
            .find(|(_, deadlines)| deadlines.iter().any(|deadline| deadline.name == name));
        found.map(|(node, _)| node.clone())
    }

    /// Changes the schedules of the other nodes. Returns whether they differ now.
    pub fn update_remote(&self, change: impl FnOnce(&mut RemoteDeadlines)) -> bool {
        let records = self.records.lock();
        let mut remote = self.remote();
        change(&mut remote);
        remote.retain(|_, deadlines| !deadlines.is_empty());
        if remote == *self.remote.lock() {
            return false;
        }

        *self.remote.lock() = remote;
        self.store(&records);
        true
    }

    /// Drops the records of schedules other than `specs`.
    pub fn retain(&self, specs: &[ScheduleSpec]) {
        let mut records = self.records.lock();
        let before = records.len();
        records.retain(|name, _| specs.iter().any(|spec| spec.name == *name));
        if records.len() < before {
            self.store(&records);
        }
    }

    /// Stores the records if any ends with a skipped run or has seen a removable target. Both may so
    /// far be only in memory.
    pub fn flush(&self) {
        let records = self.records.lock();
        let is_skipped = |run: &ScheduleRun| run.result == RunResult::Skipped;
        let may_be_unsaved = |record: &ScheduleRecord| {
            record.target_seen.is_some() || record.runs.last().is_some_and(is_skipped)
        };
        if records.values().any(may_be_unsaved) {
            self.store(&records);
        }
    }

    /// Writes `schedules.json`. A failure is only logged: schedules must keep running on a full
    /// disk, and at worst a run is repeated after the next mount.
    fn store(&self, records: &BTreeMap<String, ScheduleRecord>) {
        let stored =
            ScheduleFile { format: FORMAT, schedules: records.clone(), remote: self.remote() };
        let json = serde_json::to_vec(&stored).map_err(io::Error::from);
        if let Err(error) = json.and_then(|json| replace_file(&self.path, &json, FILE_MODE)) {
            tracing::warn!(%error, "cannot save the history of the schedules");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKUP: ScheduleTask = ScheduleTask::Backup;
    const HOURLY: Timing = Timing { every: Duration::from_hours(1), at: None };

    fn minute(number: i64) -> Timestamp {
        Timestamp { seconds: number * 60, nanoseconds: 0 }
    }

    fn add(record: &mut ScheduleRecord, result: RunResult, at: i64) {
        let started = at.to_string();
        let detail = String::new();
        let run =
            ScheduleRun { started, duration_ms: 0, result, bytes: 0, written_bytes: 0, detail };
        record.add(run, minute(at), minute(at));
    }

    #[test]
    fn failures_back_off_up_to_the_interval() {
        let mut record = ScheduleRecord::default();
        for (at, next) in [(0, 15), (15, 45), (45, 105), (105, 165)] {
            add(&mut record, RunResult::Failed, at);
            assert_eq!(record.next(BACKUP, HOURLY, minute(at)), minute(next));
        }

        add(&mut record, RunResult::Interrupted, 165);
        assert_eq!(record.failure().unwrap().started, "105");
        add(&mut record, RunResult::Ok, 170);
        assert_eq!(
            (record.failure(), record.next(BACKUP, HOURLY, minute(170))),
            (None, minute(230))
        );
    }

    #[test]
    fn run_is_overdue_one_interval_after_it_was_due() {
        let mut record = ScheduleRecord::default();
        add(&mut record, RunResult::Ok, 0);
        assert_eq!(record.overdue(BACKUP, HOURLY, minute(120)), None);
        assert_eq!(record.overdue(BACKUP, HOURLY, minute(121)), Some(minute(60)));
        add(&mut record, RunResult::Skipped, 500);
        assert_eq!(record.overdue(BACKUP, HOURLY, minute(501)), None);
        assert_eq!(record.next(BACKUP, HOURLY, minute(501)), minute(560), "one run catches up");
        assert_eq!(record.next(BACKUP, HOURLY, minute(9)), minute(9), "the clock was set back");
    }

    #[test]
    fn short_visit_of_a_disk_does_not_restart_its_absence() {
        let mut record = ScheduleRecord::default();
        add(&mut record, RunResult::Ok, 0);
        record.note_target_seen(minute(50), Duration::ZERO);
        assert_eq!(record.target_away_since(BACKUP, HOURLY), minute(50));

        record.note_target_seen(minute(900), Duration::ZERO);
        assert_eq!(record.target_away_since(BACKUP, HOURLY), minute(60), "no run has succeeded");
    }

    #[test]
    fn forgotten_failure_does_not_return_from_another_node() {
        let mut theirs = ScheduleRecord::default();
        add(&mut theirs, RunResult::Damaged, 5);
        let mut own = theirs.clone();
        own.forget_failure(minute(6));
        assert!(own.failure().is_none() && own.supersedes(&theirs));
    }

    #[test]
    fn history_is_bounded_and_folds_skipped_runs() {
        let mut record = ScheduleRecord::default();
        (0..300).for_each(|at| add(&mut record, RunResult::Ok, at));
        (300..600).for_each(|at| add(&mut record, RunResult::Skipped, at));
        let starts: Vec<&str> = record.runs.iter().map(|run| run.started.as_str()).collect();
        assert_eq!((starts.len(), &starts[98..]), (MAX_RUNS, &["299", "599"][..]));
    }
}
