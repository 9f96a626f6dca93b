//! Runs a schedule once, records the result, and describes its state.
//!
//! A run needs a [`Permit`], which enters it in the volume's table of active runs. Its result is
//! added to the schedule's history, from which the status and the alarms are computed.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use cairnfs_archive::backup::schedule::ScheduleSpec;
use cairnfs_base::types::error::{Error, ErrorCode, Result};
use cairnfs_base::types::input::time::rfc3339;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::schedule::{
    RunProgress, RunResult, ScheduleRun, ScheduleStatus,
};
use cairnfs_volume::schedule_log::ActiveRun;
use cairnfs_volume::settings::shared::is_shared;

use super::faults::{find_fault, update_alarms};
use super::removable::is_away;
use super::tasks::{TaskOutcome, perform};
use crate::backup::interruption::Interruption;
use crate::backup::target::Job;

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
            let may_run = true;
            update_alarms(volume, spec, may_run)?;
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
        // So do the reads of a disk that is pulled out. The run is repeated when it returns.
        if is_away(volume, &self.spec) {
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

/// Describes a schedule: its next run, its problem, the run in progress and its history.
pub(super) fn status(volume: &Volume, spec: &ScheduleSpec) -> Result<ScheduleStatus> {
    let log = &volume.schedule_log;
    let now = volume.clock.now();
    let problem = find_fault(volume, spec)?.map(|fault| fault.text);
    let record = log.read(spec, now, Clone::clone);
    Ok(ScheduleStatus {
        schedule: spec.clone(),
        next: rfc3339(record.next(spec.task, spec.timing()?, now)),
        problem,
        running: log.active.lock().get(&spec.name).map(|run| run.progress.clone()),
        history: record.runs,
    })
}

#[cfg(test)]
mod tests {
    use cairnfs_archive::backup::schedule::ScheduleTask;
    use cairnfs_volume::{CreateOptions, VolumeMode};

    use super::*;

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
