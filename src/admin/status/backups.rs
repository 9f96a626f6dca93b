//! Adds the faults of a volume's schedules and backups to its status.
//!
//! They make the state `degraded`, but say nothing about the copies of the present files. So they
//! are added to the finished verdict, and are no part of the safety assessment, on which `sync`,
//! `adopt`, `leave` and a cluster's elections rely. Like the verdict, they name no file.

use cairnfs_archive::backup::schedule::ScheduleSpec;
use cairnfs_base::types::input::time::{local_time, rfc3339};
use cairnfs_base::types::{Suggestion, counted, printable};
use cairnfs_replication::Alarm;
use cairnfs_volume::Volume;
use cairnfs_volume::config::{BackupTarget, BackupTargets};
use cairnfs_volume::mountpoint::transition::Transition;
use cairnfs_volume::protocol::operations::backup::TargetStatus;
use cairnfs_volume::protocol::operations::status::report::VolumeState;
use cairnfs_volume::protocol::operations::status::safety::{Condition, ConditionKind, Safety};
use cairnfs_volume::schedule_log::{ALARM_PREFIX, NODE_SEPARATOR};
use cairnfs_volume::settings::protections::Protections;
use cairnfs_volume::settings::unconfirmed::Unconfirmed;

use super::summary::Verdict;
use crate::backup::damage::DamageRecord;
use crate::backup::log::{BackupLog, TargetActivity};
use crate::backup::target::settings;
use crate::schedule::faults::{Cause, Fault, find_fault};
use crate::schedule::removable;

/// A condition with its remedy, each as complete sentences.
struct Finding {
    kind: ConditionKind,
    problem: String,
    remedy: String,
}

/// Describes the volume's targets from its backup log, without opening them.
pub(super) fn target_statuses(volume: &Volume) -> Vec<TargetStatus> {
    let log = BackupLog::of(&volume.dir);
    let has_damage = DamageRecord::with_damaged_backups(&volume.dir).next().is_some();
    let describe = |target: BackupTarget| {
        let location = target.location().ok()?;
        // Finding the record resolves the target's path, which may wake its disk.
        let damage = has_damage.then(|| DamageRecord::of(&volume.dir, &location)).flatten();
        let damaged_backups = damage.unwrap_or_default().backups;
        let TargetActivity { backups, verified, drilled } =
            log.activity(&location).unwrap_or_default();
        Some(TargetStatus {
            name: target.name,
            target: location.to_string(),
            last_good_backup: backups
                .into_iter()
                .rfind(|backup| !damaged_backups.contains(&backup.id)),
            last_verification: verified,
            last_drill: drilled,
            damaged_backups,
        })
    };

    // An invalid `cairn.toml` is reported elsewhere.
    let targets = BackupTargets::load(&volume.dir).into_iter().flat_map(|targets| targets.0);
    targets.filter_map(describe).collect()
}

/// Returns the findings for the targets that have damaged backups.
fn damaged_backups(volume: &Volume) -> impl Iterator<Item = Finding> {
    DamageRecord::with_damaged_backups(&volume.dir).map(|record| {
        let targets = target_statuses(volume);
        let backups = counted(record.backups.len() as u64, "backup", "backups");
        let verify = Suggestion::cairn("backup verify --from");
        // The record lacks the settings of a URL, because they may name credentials.
        let is_named = |target: &&TargetStatus| target.damaged_backups == record.backups;
        let verify = match targets.iter().find(is_named) {
            Some(target) => verify.arg(&target.name),
            None if record.target.starts_with('/') => verify.arg(&record.target),
            None => verify.words("URL"),
        };

        Finding {
            kind: ConditionKind::BackupDamaged,
            problem: format!("Damage was found in {backups} in {}.", record.target),
            remedy: format!(
                "Back up to it again, which repairs what the volume still has. Then run {}, and \
                 remove the backups that it lists with `cairn backup rm`. If the target is gone for \
                 good, add --dismiss.",
                verify.on(&volume.dir)
            ),
        }
    })
}

fn schedule_command(volume: &Volume, verb: &'static str, name: &str) -> Suggestion {
    Suggestion::cairn(verb).arg(name).on(&volume.dir)
}

fn explain_fault(volume: &Volume, spec: &ScheduleSpec, fault: &Fault) -> Finding {
    let run = schedule_command(volume, "schedule run", &spec.name);
    let history = schedule_command(volume, "schedule history", &spec.name);
    let schedule = format!("The {} schedule \"{}\"", spec.task.as_str(), spec.name);
    let failed = |outcome: &str| Finding {
        kind: ConditionKind::ScheduleFailed,
        problem: format!("{schedule} has {outcome}."),
        remedy: format!("Fix the cause that {history} shows, then run {run}."),
    };
    let overdue = |remedy: String| Finding {
        kind: ConditionKind::ScheduleOverdue,
        problem: format!("The {}.", fault.text.trim_start_matches("the ")),
        remedy,
    };

    match fault.cause {
        Cause::Failed => failed("failed"),
        Cause::Damaged => failed("found damage"),
        Cause::WouldPublish => Finding {
            kind: ConditionKind::ScheduleFailed,
            problem: format!("{schedule} is stopped, because its target would publish the files."),
            remedy: format!(
                "Replace the schedule with one that has public=1 or encrypts, as {} explains.",
                Suggestion::cairn("schedule ls").on(&volume.dir)
            ),
        },
        Cause::Away => overdue("Plug in that disk while the volume is mounted.".to_owned()),
        Cause::Overdue if volume.is_served() => overdue(format!(
            "See whether it is running with {}, and otherwise run {run}.",
            Suggestion::cairn("schedule ls").on(&volume.dir)
        )),
        Cause::Overdue => overdue(format!("Mount the volume, or run {run}.")),
    }
}

/// Returns the finding for a schedule that has failed or is overdue.
fn schedule_fault(volume: &Volume, spec: &ScheduleSpec, alarms: &[Alarm]) -> Option<Finding> {
    let fault = find_fault(volume, spec)
        .unwrap_or_else(|error| Some(Fault { cause: Cause::Failed, text: error.one_line() }))?;

    // A daemon raises the alarm once the schedule has had its time to catch up.
    let has_alarm = alarms
        .iter()
        .any(|alarm| alarm.subject.strip_prefix(ALARM_PREFIX) == Some(spec.name.as_str()));
    let is_catching_up = fault.cause == Cause::Overdue && volume.is_served() && !has_alarm;
    (!is_catching_up).then(|| explain_fault(volume, spec, &fault))
}

/// Returns the finding for the alarm of another node's schedule. With `includes_own`, also for the
/// alarm of any other schedule.
fn schedule_alarm(volume: &Volume, alarm: &Alarm, includes_own: bool) -> Option<Finding> {
    let name = alarm.subject.strip_prefix(ALARM_PREFIX)?;
    if let Some((name, node)) = name.split_once(NODE_SEPARATOR) {
        let leave = Suggestion::cairn("cluster leave --node").arg(node).on(&volume.dir);
        return Some(Finding {
            kind: ConditionKind::ScheduleOverdue,
            problem: format!("The schedule \"{name}\" of node \"{node}\" is overdue."),
            remedy: format!(
                "Check the status of that node. If it is gone for good, run {leave}, and add the \
                 schedule on another node."
            ),
        });
    }

    includes_own.then(|| Finding {
        kind: ConditionKind::ScheduleFailed,
        problem: format!("The schedule \"{name}\" has failed or is overdue."),
        remedy: format!("See {}.", Suggestion::cairn("schedule ls").on(&volume.dir)),
    })
}

/// Returns the finding for the schedules that await the owner's confirmation, unless one of the
/// same name is `enabled`.
fn disabled_schedules(volume: &Volume, enabled: &[ScheduleSpec]) -> Option<Finding> {
    let finding = |problem: String| Finding {
        kind: ConditionKind::ScheduleDisabled,
        problem,
        remedy: format!(
            "Review and enable what is disabled with {}, or add --discard to drop it.",
            Suggestion::cairn("config confirm").on(&volume.dir)
        ),
    };

    let Ok(Protections { schedules: mut disabled, .. }) = Protections::disabled(&volume.dir) else {
        return Some(finding(
            "The schedules that the recovery disabled are unreadable.".to_owned(),
        ));
    };
    // What other nodes have sent matters only on the node that would run it. If that list is
    // unreadable, the status has a warning.
    if volume.follower.is_none()
        && let Ok(received) = Unconfirmed::load(&volume.dir)
    {
        disabled.extend(received.protections().schedules);
    }
    disabled.retain(|spec| enabled.iter().all(|other| other.name != spec.name));

    let first = disabled.first()?;
    let schedule = format!("The {} schedule \"{}\"", first.task.as_str(), printable(&first.name));
    Some(finding(match disabled.len() as u64 - 1 {
        0 => format!("{schedule} is disabled until you confirm it."),
        others => {
            let others = counted(others, "other one", "others");
            format!("{schedule} and {others} are disabled until you confirm them.")
        }
    }))
}

/// Returns a note on each removable target that is away for no longer than it may be.
fn absence_notes(volume: &Volume, schedules: &[ScheduleSpec]) -> Vec<String> {
    let mut targets = Vec::new();
    let mut notes = Vec::new();
    for spec in schedules {
        if let Ok(Some(absence)) = removable::observe(volume, spec)
            && !absence.is_overdue
            && !targets.contains(&absence.target)
        {
            notes.push(format!(
                "the disk of the backup target {} has been away since {}; its schedules run when \
                 you plug it in",
                absence.target,
                local_time(&rfc3339(absence.since))
            ));
            targets.push(absence.target);
        }
    }
    notes
}

/// Makes the state at least `degraded` if a backup is known to be damaged, or a schedule has
/// failed, is overdue or is disabled. Nothing may change the verdict afterwards.
pub fn add_faults(volume: &Volume, verdict: &mut Verdict, safety: &mut Safety) {
    // The files have moved out, and the verdict says so.
    if Transition::Left.folder(&volume.dir).is_ok_and(|folder| folder.is_some()) {
        return;
    }

    // While `cairn.toml` is invalid, a daemon keeps its previous schedules, and their alarms.
    let schedules = settings(volume).map(|settings| settings.schedules);
    let is_unknown = schedules.is_err();
    let schedules = schedules.unwrap_or_default();
    let alarms = volume.events.alarms();

    let mut findings: Vec<Finding> = damaged_backups(volume).collect();
    findings.extend(schedules.iter().filter_map(|spec| schedule_fault(volume, spec, &alarms)));
    findings.extend(alarms.iter().filter_map(|alarm| schedule_alarm(volume, alarm, is_unknown)));
    findings.extend(disabled_schedules(volume, &schedules));
    safety.notes.extend(absence_notes(volume, &schedules));

    let Some(Finding { problem, remedy, .. }) = findings.first() else { return };
    if verdict.state == VolumeState::Ok {
        safety.backups_only = true;
        verdict.state = VolumeState::Degraded;
        verdict.summary.clone_from(problem);
    } else {
        verdict.summary = format!("{} {problem}", verdict.summary);
    }

    verdict.awaits_disk = false;
    verdict.next_step = Some(match verdict.next_step.take() {
        Some(step) => format!("{step} {remedy}"),
        None => remedy.clone(),
    });
    let describe = |finding: Finding| Condition { kind: finding.kind, detail: finding.problem };
    safety.conditions.extend(findings.into_iter().map(describe));
}
