//! `cairn schedule`: lists, adds, removes and runs schedules.
//!
//! Schedules are stored in `cairn.toml`, which each operation reads again. A new schedule is tried
//! before it is saved (see `trial`).

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::schedule::{InvalidKey, ScheduleSpec, ScheduleTask};
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed, not_found, usage};
use cairnfs_base::types::printable;
use cairnfs_metadata::EventKind;
use cairnfs_volume::config::{BackupTargets, Config, MAX_SCHEDULES, Settings};
use cairnfs_volume::protocol::operations::schedule::{
    ListSchedules, RemoveSchedule, RemovedSchedule, RunSchedule, ScheduleRun, ScheduleStatus,
    Schedules, SetSchedule,
};
use cairnfs_volume::settings::shared::is_shared;
use cairnfs_volume::{Volume, record_event};

use super::daily;
use super::removable::is_away;
use super::run::{Permit, status};
use super::trial::try_schedule;
use crate::backup::target::{Job, confine, find_schedule, remember, settings};
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[
    register::<ListSchedules>(),
    register::<SetSchedule>(),
    register::<RemoveSchedule>(),
    register::<RunSchedule>(),
];

impl Operation for ListSchedules {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Schedules> {
        let Settings { schedules, backup, .. } = settings(volume)?;
        let schedules = schedules.iter().map(|spec| status(volume, spec));
        Ok(Schedules { schedules: schedules.collect::<Result<_, _>>()?, folders: backup.folders })
    }
}

/// Keeps an HTTP client from naming any path or URL that `cairn.toml` does not already allow. The
/// address of a target that the volume knows is allowed.
fn restrict_for_http(spec: &mut ScheduleSpec, settings: &Settings) -> Result<()> {
    let Some(target) = spec.target.clone() else { return Ok(()) };
    let known = BackupTargets::of(settings);
    let is_scheduled = settings.schedules.iter().any(|other| other.location() == spec.location());
    let is_remembered = known.0.iter().any(|other| other.location().ok() == spec.location().ok());
    let is_known_target = spec.location().is_ok() && (is_scheduled || is_remembered);
    if !is_known_target {
        let confine_target = |text: &str| {
            confine(&settings.backup.folders, text).map_err(|error| error.after("target"))
        };
        let (address, options) = ScheduleSpec::split_settings(&target);
        spec.target = Some(format!("{}{options}", confine_target(address)?.to_string_lossy()));
        // Other settings may follow the path too, and are no part of the directory that is used.
        if let Ok(Location::Directory(path)) = spec.location() {
            confine_target(&path.to_string_lossy())?;
        }
    }

    let same_target: Vec<_> =
        settings.schedules.iter().filter(|other| other.location() == spec.location()).collect();
    let file_settings: [(&str, fn(&ScheduleSpec) -> &Option<String>); 4] = [
        ("exclude_file", |spec| &spec.exclude_file),
        ("identity", |spec| &spec.identity),
        ("passphrase_file", |spec| &spec.passphrase_file),
        ("scratch", |spec| &spec.scratch),
    ];

    for (key, file_of) in file_settings {
        let file = file_of(spec);
        if file.is_some() && same_target.iter().all(|peer| file_of(peer) != file) {
            let text = format!("{key}: a file cannot be named over HTTP");
            return Err(Error::new(ErrorCode::Denied, text).with_hint("use `cairn schedule add`"));
        }
    }

    Ok(())
}

/// Replaces the name of one of the volume's targets by its address, and supplies the only target to
/// a schedule that names none.
fn resolve_target(spec: &mut ScheduleSpec, targets: &BackupTargets) -> Result<()> {
    let named = spec.target.as_deref().map(str::trim).filter(|text| !text.is_empty());
    let known = match named {
        Some(name) => targets.named(name),
        None if spec.task == ScheduleTask::Snapshot || targets.0.is_empty() => None,
        None => Some(targets.only("--to").map_err(|error| error.after("target"))?),
    };
    if let Some(target) = known {
        spec.target = Some(target.url.clone());
    }
    Ok(())
}

/// Forgets the failures of the schedules whose target is away, and was not removable in their
/// `earlier` form. They have failed for lack of the disk, which is no fault any more.
fn forget_failures_of_absent_disk(volume: &Volume, earlier: &[ScheduleSpec]) -> Result<()> {
    let now = volume.clock.now();
    for spec in settings(volume)?.schedules {
        let was_fixed =
            earlier.iter().any(|other| other.name == spec.name && other.removable().is_none());
        if was_fixed && is_away(volume, &spec) {
            volume.schedule_log.update(&spec, now, |record| {
                if record.damage_found_at().is_none() {
                    record.forget_failure(now);
                }
                ((), true)
            });
        }
    }
    Ok(())
}

impl Operation for SetSchedule {
    fn run(self, context: Context<'_>) -> Result<ScheduleStatus> {
        let job = Job::of(context);
        let mut spec = self.schedule;
        let volume = job.volume;
        let settings = settings(job.volume)?;
        let targets = BackupTargets::of(&settings);
        resolve_target(&mut spec, &targets)?;
        let is_http_client = job.client == 0;
        if is_http_client {
            restrict_for_http(&mut spec, &settings)?;
        }

        // The keys are stored with the schedule, because a cluster shares it but not the target.
        if let Some(target) = spec.location().ok().and_then(|location| targets.at(&location)) {
            target.lend_keys(&mut spec);
        }

        spec.check()?;
        if let Some(target) = &spec.target {
            ScheduleSpec::check_max_away(target)?;
        }

        let existing = settings.schedules.iter().find(|other| other.name == spec.name);
        if !self.replace && existing.is_some_and(|other| !daily::is_default(&volume.dir, other)) {
            let duplicate_name =
                InvalidKey::new("name", format!("schedule `{}` already exists", spec.name));
            let hint = format!("choose another name{}", Self::OR_REPLACE);
            return Err(Error::from(duplicate_name).with_hint(hint));
        }

        if existing.is_none() && settings.schedules.len() >= MAX_SCHEDULES {
            return Err(usage(format!("a volume can have at most {MAX_SCHEDULES} schedules")));
        }

        let opened = try_schedule(&job, &spec, &settings)?;
        Config::set_schedule(&volume.dir, &spec.name, Some(&spec)).map_err(failed)?;
        if let Some(target) = opened.filter(|_| spec.task == ScheduleTask::Backup) {
            remember(volume, &target);
        }
        daily::note_change(&volume.dir, &spec.name)?;
        forget_failures_of_absent_disk(volume, &settings.schedules)?;

        let detail = spec.summary();
        record_event(
            volume,
            EventKind::SettingChanged,
            &format!("schedules.{}", spec.name),
            &detail,
        );
        volume.registry.activity().note();
        status(volume, &spec)
    }
}

impl Operation for RemoveSchedule {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<RemovedSchedule> {
        let mut settings = settings(volume)?;
        let name = find_schedule(&settings, &self.name)?.name.clone();
        Config::set_schedule(&volume.dir, &name, None).map_err(failed)?;
        daily::note_change(&volume.dir, &name)?;
        settings.schedules.retain(|spec| spec.name != name);
        volume.schedule_log.retain(&settings.schedules);
        record_event(volume, EventKind::SettingChanged, &format!("schedules.{name}"), "removed");
        volume.registry.activity().note();
        let points = volume.namespace.points.list();
        let own_points = points.all.iter().filter(|point| point.schedule.as_ref() == Some(&name));
        Ok(RemovedSchedule { snapshots: own_points.count() as u64, removed: name })
    }
}

/// Returns whether the schedule `name` belongs to one machine instead of the cluster's leader,
/// because its target is a directory of that machine.
pub fn is_bound_to_machine(volume: &Volume, name: &str) -> Result<bool> {
    Ok(match find_schedule(&settings(volume)?, name) {
        Ok(spec) => !is_shared(spec),
        Err(_) => volume.schedule_log.node_with(name.trim()).is_some(),
    })
}

impl Operation for RunSchedule {
    fn run(self, context: Context<'_>) -> Result<ScheduleRun> {
        let Context { volume, mountpoint, client, progress, .. } = context;
        let settings = settings(volume)?;
        let spec = find_schedule(&settings, &self.name).map_err(|error| {
            match volume.schedule_log.node_with(self.name.trim()) {
                Some(node) => error.with_hint(format!(
                    "node \"{}\" has this schedule and its target; run it there",
                    printable(&node)
                )),
                None => error,
            }
        })?;

        if is_away(volume, spec) {
            return Err(not_found(format!("the disk of {} is not plugged in", spec.location()?))
                .with_hint(
                    "plug it in; to start a target on a new disk, run `cairn backup create`",
                ));
        }

        let permit = Permit::acquire(volume, spec).map_err(|name| {
            busy(format!("schedule `{name}` is running"))
                .with_hint("`cairn schedule ls` shows its progress")
        })?;
        permit.run(mountpoint, client, progress)
    }
}
