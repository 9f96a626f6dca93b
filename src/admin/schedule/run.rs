//! Runs a schedule once, records the result, and derives its state and alarms.
//!
//! A run needs a [`Permit`], which enters it in the volume's table of active runs. Its result is
//! added to the schedule's history, from which the status and the alarms are computed.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::tasks::{TaskOutcome, perform};
use crate::admin::backup::interruption::Interruption;
use crate::admin::backup::target::Job;
use crate::archive::backup::schedule::{ScheduleSpec, ScheduleTask};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::operations::schedule::{RunProgress, RunResult, ScheduleRun, ScheduleStatus};
use crate::replication::AlarmKind;
use crate::types::error::{Error, ErrorCode, Result};
use crate::types::input::time::{local_time, rfc3339};
use crate::types::{Timestamp, printable};
use crate::volume::Volume;
use crate::volume::schedule_log::{ALARM_PREFIX, ActiveRun, NODE_SEPARATOR, ScheduleRecord};
use crate::volume::settings::shared::is_shared;

/// The right to run a schedule. One run at a time uses a schedule or a target.
pub(super) struct Permit {
    volume: Arc<Volume>,
    spec: ScheduleSpec,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.volume.schedule_log.active.lock().remove(&self.spec.name);
    }
}

impl Permit {
    /// Registers a run of `spec`. If it or another schedule with the same target is running, fails
    /// with the name of that schedule.
    pub fn acquire(volume: &Arc<Volume>, spec: &ScheduleSpec) -> Result<Self, String> {
        let target = spec.location().ok().map(|location| location.to_string());
        let mut active = volume.schedule_log.active.lock();
        for (name, run) in active.iter() {
            if *name == spec.name || (target.is_some() && run.target == target) {
                return Err(name.clone());
            }
        }

        let progress =
            RunProgress { started: rfc3339(volume.clock.now()), ..RunProgress::default() };
        active.insert(spec.name.clone(), ActiveRun { target, progress });
        Ok(Self { volume: Arc::clone(volume), spec: spec.clone() })
    }

    /// Performs the task and adds the run to the history.
    pub fn run(
        self,
        mountpoint: Option<&Path>,
        client: i32,
        progress: Progress<'_>,
    ) -> Result<ScheduleRun> {
        let volume = &self.volume;
        let spec = &self.spec;
        let log = &self.volume.schedule_log;
        let started = volume.clock.now();
        let stopwatch = Instant::now();
        let mut outcome = log.read(spec, started, |record| TaskOutcome {
            backup: record.backup.clone(),
            has_target: record.succeeded.is_some(),
            ..TaskOutcome::default()
        });

        let mut publish = |report: ProgressReport| {
            if let Some(ActiveRun { progress: published, .. }) =
                log.active.lock().get_mut(&spec.name)
            {
                published.what.clone_from(&report.what);
                published.done = report.done;
                published.total = report.total;
            }
            progress(report);
        };

        let mut job = Job { volume, mountpoint, client, progress: &mut publish };
        let task_result = perform(&mut job, spec, &mut outcome);
        let result = match &task_result {
            Ok(()) if outcome.is_skipped => RunResult::Skipped,
            Ok(()) => RunResult::Ok,
            Err(failure) => self.classify_failure(failure, client),
        };

        let run = ScheduleRun {
            started: rfc3339(started),
            duration_ms: stopwatch.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
            result,
            bytes: outcome.bytes,
            written_bytes: outcome.written_bytes,
            detail: match &task_result {
                Ok(()) => outcome.detail,
                Err(failure) => failure.one_line(),
            },
        };

        log.update(spec, started, |record| {
            let had_failed = record.failure().is_some();
            record.backup = outcome.backup;
            record.add(run.clone(), started, volume.clock.now());
            // A daemon does not write the history for a skipped run alone, so that an idle disk can
            // spin down.
            let must_save = result != RunResult::Skipped || had_failed || !volume.is_served();
            ((), must_save)
        });

        if volume.is_served() && !volume.shutdown.is_triggered() {
            update_alarms(volume, spec)?;
        }
        task_result.map(|()| run)
    }

    /// Distinguishes a failure of the task itself from an interruption.
    fn classify_failure(&self, failure: &Error, client: i32) -> RunResult {
        let volume = &self.volume;
        // Reads fail while the volume closes, which is not damage. The next session repeats the
        // run.
        if volume.shutdown.is_triggered() {
            return RunResult::Interrupted;
        }
        if failure.code == ErrorCode::Damaged {
            return RunResult::Damaged;
        }
        // This node is handing over, and the next leader repeats the run.
        if is_shared(&self.spec) && volume.vfs.is_frozen() {
            return RunResult::Interrupted;
        }

        match Interruption::of_client(volume, client).cause() {
            Ok(Some(_)) => RunResult::Interrupted,
            Ok(None) | Err(_) => RunResult::Failed,
        }
    }
}

/// A reason for an alarm.
struct Problem {
    kind: AlarmKind,
    text: String,
    /// Whether the run is only overdue. It may still catch up, so its alarm is raised after a
    /// delay.
    is_delay: bool,
}

/// Returns the reason for a schedule's alarm, if its last run failed or its next one is overdue.
fn find_problem(
    volume: &Volume,
    spec: &ScheduleSpec,
    record: &ScheduleRecord,
) -> Result<Option<Problem>> {
    let task = spec.task.as_str();
    let timing = spec.timing()?;
    if let Some(run) = record.failure() {
        let is_damage = run.result == RunResult::Damaged;
        let kind = if is_damage { AlarmKind::Corrupt } else { AlarmKind::BelowMin };
        let text = format!("the {task} schedule \"{}\" failed: {}", spec.name, run.detail);
        return Ok(Some(Problem { kind, text, is_delay: false }));
    }

    let Some(due) = record.overdue(spec.task, timing, volume.clock.now()) else { return Ok(None) };
    let text = describe_delay(spec.task, &spec.name, due);
    Ok(Some(Problem { kind: AlarmKind::BelowMin, text, is_delay: true }))
}

fn describe_delay(task: ScheduleTask, name: &str, due: Timestamp) -> String {
    let due = local_time(&rfc3339(due));
    format!("the {} schedule \"{name}\" is overdue since {due}", task.as_str())
}

/// Raises or clears the alarms of the schedules that only another node can run. That node may be
/// down, and then cannot raise them itself.
pub(super) fn update_remote_alarms(volume: &Volume) {
    let now = volume.clock.now();
    let alarm_delay = Duration::from_secs(volume.config.events.alarm_after_s);
    let mut current_subjects = Vec::new();
    for (node, deadlines) in volume.schedule_log.remote() {
        let node = printable(&node);
        for deadline in deadlines {
            let name = printable(&deadline.name);
            let is_overdue = now.seconds > deadline.overdue_after.seconds;
            let cause = is_overdue.then(|| {
                format!(
                    "on node \"{node}\", {}",
                    describe_delay(deadline.task, &name, deadline.due)
                )
            });
            let subject = format!("{ALARM_PREFIX}{name}{NODE_SEPARATOR}{node}");
            volume.events.observe(AlarmKind::BelowMin, &subject, cause.as_deref(), alarm_delay);
            current_subjects.push(subject);
        }
    }

    for alarm in volume.events.alarms() {
        let name = alarm.subject.strip_prefix(ALARM_PREFIX).unwrap_or_default();
        if name.contains(NODE_SEPARATOR) && !current_subjects.contains(&alarm.subject) {
            volume.events.clear(alarm.kind, &alarm.subject);
        }
    }
}

/// Raises or clears the alarms of a schedule. They reuse existing alarm kinds instead of adding
/// one, so that hooks which are already configured receive them.
pub(super) fn update_alarms(volume: &Volume, spec: &ScheduleSpec) -> Result<()> {
    let current_problem = volume
        .schedule_log
        .read(spec, volume.clock.now(), |record| find_problem(volume, spec, record))?;
    let subject = format!("{ALARM_PREFIX}{}", spec.name);
    for kind in [AlarmKind::BelowMin, AlarmKind::Corrupt] {
        let problem = current_problem.as_ref().filter(|problem| problem.kind == kind);
        let is_delay = problem.is_some_and(|problem| problem.is_delay);
        let alarm_delay =
            Duration::from_secs(if is_delay { volume.config.events.alarm_after_s } else { 0 });
        volume.events.observe(
            kind,
            &subject,
            problem.map(|problem| problem.text.as_str()),
            alarm_delay,
        );
    }
    Ok(())
}

/// Describes a schedule: its next run, its problem, the run in progress and its history.
pub(super) fn status(volume: &Volume, spec: &ScheduleSpec) -> Result<ScheduleStatus> {
    let log = &volume.schedule_log;
    let now = volume.clock.now();
    let record = log.read(spec, now, Clone::clone);
    Ok(ScheduleStatus {
        schedule: spec.clone(),
        next: rfc3339(record.next(spec.task, spec.timing()?, now)),
        problem: find_problem(volume, spec, &record)?.map(|problem| problem.text),
        running: log.active.lock().get(&spec.name).map(|run| run.progress.clone()),
        history: record.runs,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::{CreateOptions, VolumeMode};

    #[test]
    fn handover_interrupts_a_snapshot_without_a_failure() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("volume");
        Volume::create(&dir, &CreateOptions::new(Vec::new())).unwrap();
        let volume = Arc::new(Volume::open(&dir, &VolumeMode::default()).unwrap());
        let spec = ScheduleSpec {
            name: "hourly".to_owned(),
            task: ScheduleTask::Snapshot,
            every: "1h".to_owned(),
            ..ScheduleSpec::default()
        };

        volume.vfs.set_frozen(true);
        let permit = Permit::acquire(&volume, &spec).unwrap();
        permit.run(None, 0, &mut |_| {}).unwrap_err();

        let record = volume.schedule_log.read(&spec, volume.clock.now(), Clone::clone);
        assert_eq!(record.runs[0].result, RunResult::Interrupted);
        assert_eq!(record.failure(), None);
    }
}
