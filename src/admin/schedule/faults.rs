//! Derives the fault of a schedule from its history, and raises and clears its alarm.

use std::time::Duration;

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::schedule::{ScheduleSpec, ScheduleTask};
use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::time::{local_time, rfc3339};
use cairnfs_base::types::{Timestamp, printable};
use cairnfs_replication::AlarmKind;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::schedule::RunResult;
use cairnfs_volume::schedule_log::{ALARM_PREFIX, NODE_SEPARATOR, ScheduleRecord};

use super::removable;
use crate::backup::damage::DamageRecord;

/// The longest time that an overdue schedule gets to catch up, if its interval is longer.
const MAX_CATCH_UP: Duration = Duration::from_hours(24);

/// The kinds of [`Fault`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The last run has failed.
    Failed,
    /// The last run has found damage.
    Damaged,
    /// No run has succeeded in time. The schedule may still catch up.
    Overdue,
    /// The removable target has been away for longer than it may.
    Away,
    /// The target would publish plaintext, and the owner has not accepted that.
    WouldPublish,
}

/// The reason why a schedule needs attention.
pub(crate) struct Fault {
    pub cause: Cause,
    /// A clause that describes it. That of a failed run may name files.
    pub text: String,
}

/// Forgets the damage that a verification or a drill has found, if a later check of its target has
/// not found it again. The schedule's next run may be weeks away.
fn forget_repaired_damage(volume: &Volume, spec: &ScheduleSpec, now: Timestamp) {
    let log = &volume.schedule_log;
    let Some(found_at) = log.read(spec, now, ScheduleRecord::damage_found_at) else { return };
    let Ok(target) = spec.location() else { return };
    let Some(damage) = DamageRecord::of(&volume.dir, &target) else { return };

    let is_repaired = match spec.task {
        ScheduleTask::Verify => damage.backups.is_empty() && damage.parts.is_empty(),
        ScheduleTask::Drill => damage.backups.is_empty(),
        // Their damage is in the volume.
        ScheduleTask::Snapshot | ScheduleTask::Backup => false,
    };
    if is_repaired && damage.checked > found_at {
        log.update(spec, now, |record| (record.forget_failure(now), true));
    }
}

/// Returns the fault of a backup schedule whose every run is refused, because it would publish.
fn publishing_fault(spec: &ScheduleSpec) -> Option<Fault> {
    // No directory publishes, and looking at one could wake its disk.
    if spec.task != ScheduleTask::Backup || !matches!(spec.location(), Ok(Location::Backend(_))) {
        return None;
    }

    let target = spec.planned_target().ok()?;
    target.destination.unaccepted_exposure()?;
    let text = format!(
        "the backup schedule \"{}\" is stopped, because {} would publish every file and name. \
         Repeat its `cairn schedule add` with --replace, and either with public=1 in the URL, \
         which also suits a private node, or with a new target and --passphrase-file or \
         --encrypt-to",
        spec.name, target.location
    );
    Some(Fault { cause: Cause::WouldPublish, text })
}

/// Returns the most serious fault of a schedule.
pub(crate) fn find_fault(volume: &Volume, spec: &ScheduleSpec) -> Result<Option<Fault>> {
    if let Some(fault) = publishing_fault(spec) {
        return Ok(Some(fault));
    }

    let log = &volume.schedule_log;
    let now = volume.clock.now();
    let absence = removable::observe(volume, spec)?;
    forget_repaired_damage(volume, spec, now);

    let task = spec.task.as_str();
    if let Some(run) = log.read(spec, now, |record| record.failure().cloned()) {
        let cause = if run.result == RunResult::Damaged { Cause::Damaged } else { Cause::Failed };
        let text = format!("the {task} schedule \"{}\" failed: {}", spec.name, run.detail);
        return Ok(Some(Fault { cause, text }));
    }

    if let Some(absence) = absence {
        let since = local_time(&rfc3339(absence.since));
        let text = format!(
            "the {task} schedule \"{}\" has lacked the disk of {} since {since}, which is longer \
             than its max_away",
            spec.name, absence.target
        );
        return Ok(absence.is_overdue.then_some(Fault { cause: Cause::Away, text }));
    }

    let timing = spec.timing()?;
    let due = log.read(spec, now, |record| record.overdue(spec.task, timing, now));
    let describe = |due| describe_delay(spec.task, &spec.name, due);
    Ok(due.map(|due| Fault { cause: Cause::Overdue, text: describe(due) }))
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

/// Returns how long a schedule must be seen overdue before its alarm is raised.
///
/// A machine that was switched off makes up for the missed runs at once, and gets the time to
/// finish that. It gets it only once, or a run that is always interrupted would never be reported.
fn overdue_delay(volume: &Volume, spec: &ScheduleSpec, may_run: bool) -> Result<Duration> {
    let alarm_delay = Duration::from_secs(volume.config.events.alarm_after_s);
    let timing = spec.timing()?;
    let has_tried = volume.schedule_log.read(spec, volume.clock.now(), |record| {
        record.was_interrupted_while_overdue(spec.task, timing)
    });
    if may_run && !has_tried {
        return Ok(alarm_delay.max(timing.every.min(MAX_CATCH_UP)));
    }
    Ok(alarm_delay)
}

/// Raises or clears the alarms of a schedule. `may_run` says whether this machine runs it.
///
/// They reuse existing alarm kinds instead of adding one, so that hooks which are already
/// configured receive them.
pub(super) fn update_alarms(volume: &Volume, spec: &ScheduleSpec, may_run: bool) -> Result<()> {
    let fault = find_fault(volume, spec)?;
    let cause = fault.as_ref().map(|fault| fault.cause);
    let delay = match cause {
        Some(Cause::Overdue) => overdue_delay(volume, spec, may_run)?,
        _ => Duration::ZERO,
    };

    let subject = format!("{ALARM_PREFIX}{}", spec.name);
    let text = fault.as_ref().map(|fault| fault.text.as_str());
    let is_damage = cause == Some(Cause::Damaged);
    volume.events.observe(AlarmKind::BelowMin, &subject, text.filter(|_| !is_damage), delay);
    volume.events.observe(AlarmKind::Corrupt, &subject, text.filter(|_| is_damage), delay);
    Ok(())
}
