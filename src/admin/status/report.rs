//! Builds the report of `cairn status`.
//!
//! The report is assembled from counters and from the last known state of each backend. The only
//! scans are bounded ones, which measure history and find the paths of the files in alarms.
//!
//! [`Assessor`] supplies the *safety* section, which says how well the files are protected. From
//! that, [`Diagnosis`] derives the *verdict*: the volume's state, a summary and the next step. This
//! file then makes the verdict worse if the volume's directory has problems of its own.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::encryption::state::StateFile;
use cairnfs_backends::{UrlOptions, is_public};
use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::time::rfc3339_rounded_up;
use cairnfs_base::types::{BackendId, ByteSize, name_volume, named_path};
use cairnfs_metadata::{RestorePoint, Stats};
use cairnfs_replication::{
    self as replication, AlarmKind, BackendState, BackendStatus, WHOLE_POINT_ALARM,
};
use cairnfs_volume::folder_check::inode_shortage;
use cairnfs_volume::mountpoint::hidden::HiddenFiles;
use cairnfs_volume::mountpoint::transition::Transition;
use cairnfs_volume::owner::replaceable_warning;
use cairnfs_volume::protocol::operations::status::report::{
    Alarm, CacheUse, Capacity, Checkpoint, GetStatus, ListBackends, Month, PinCounts, QueueCounts,
    VolumeState,
};
use cairnfs_volume::protocol::operations::status::safety::{Hold, Safety};
use cairnfs_volume::protocol::operations::status::volume::{
    BackendDetails, Location, LocationDetails, VolumeStatus,
};
use cairnfs_volume::protocol::request::encode;
use cairnfs_volume::safety::{Assessor, advice, open_folder_warning};
use cairnfs_volume::settings::protections::Protections;
use cairnfs_volume::settings::unconfirmed::Unconfirmed;
use cairnfs_volume::workers::eviction::over_budget_reason;
use cairnfs_volume::{Volume, file_names};
use serde_json::Value;

use super::memory;
use super::summary::{Diagnosis, Verdict, as_sentence};
use crate::backend::migration::replacement_advice;
use crate::backend::{migration, shares};
use crate::backup::locks::LockedTargets;
use crate::backup::log::BackupLog;
use crate::operation::{Context, Operation, Registered, register};
use crate::policy::single_files;

pub(crate) const OPERATIONS: &[Registered] = &[register::<GetStatus>(), register::<ListBackends>()];

/// Maximum number of held restore points in the status. `cairn snapshot ls` lists all of them.
const MAX_HOLDS: usize = 100;
/// How long the status waits for the check of a backend that has just become reachable again. Such
/// a check usually ends within this time.
const RECONCILE_WAIT: Duration = Duration::from_millis(200);

impl Operation for GetStatus {
    fn run(self, Context { volume, mountpoint, .. }: Context<'_>) -> Result<VolumeStatus> {
        Ok(build_report(volume, mountpoint))
    }
}

impl Operation for ListBackends {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Vec<Location>> {
        Ok(build_report(volume, None).backends)
    }
}

/// Returns the response of `cairn status`.
#[must_use]
pub fn status_json(volume: &Volume) -> Value {
    encode(&build_report(volume, None)).unwrap_or_else(|error| {
        tracing::error!(%error, "cannot encode the status");
        Value::Null
    })
}

/// Returns the status, in which every suggested command names the volume.
pub(super) fn build_report(volume: &Volume, mountpoint: Option<&Path>) -> VolumeStatus {
    let mut status = collect_sections(volume, mountpoint);
    if let Some(hidden) = HiddenFiles::of(&volume.dir)
        && hidden.problem() != status.summary
    {
        let warning = format!("{} {}", hidden.problem(), hidden.remedy(&volume.dir));
        status.safety.warnings.insert(0, warning);
    }

    if volume.follower.is_some() {
        // Only the writer can heal or replace a backend.
        for alarm in status.alarms.iter_mut().filter(|alarm| alarm.alarm == "backend_down") {
            "reconnect the backend, then wait for the next probe".clone_into(&mut alarm.advice);
        }
    }

    // A backend that is being replaced need not be reconnected.
    for alarm in status.alarms.iter_mut().filter(|alarm| alarm.alarm == "backend_down") {
        let Some(advice) = replacement_advice(volume, &alarm.subject) else { continue };
        if status.next_step == Some(as_sentence(&alarm.advice)) {
            status.next_step = Some(as_sentence(&advice));
        }
        alarm.advice = advice;
    }

    name_volume_in_commands(&mut status, &volume.dir);
    status
}

/// Adds the volume in `dir` to each command that the texts of `status` suggest.
fn name_volume_in_commands(status: &mut VolumeStatus, dir: &Path) {
    let verdict = std::iter::once(&mut status.summary).chain(&mut status.next_step);
    let alarms = status.alarms.iter_mut().flat_map(|alarm| [&mut alarm.detail, &mut alarm.advice]);
    let safety = &mut status.safety;
    let conditions = safety.conditions.iter_mut().map(|condition| &mut condition.detail);
    let warnings = conditions.chain(&mut safety.warnings).chain(&mut safety.notes);

    let errors = status.backends.iter_mut().map(|backend| &mut backend.last_error);
    for text in verdict.chain(alarms).chain(warnings).chain(errors) {
        *text = name_volume(text, dir);
    }
}

/// Returns a note on the first backend that should hold every file, but still lacks some and has no
/// *whole state*. A whole state is a restore point for which the backend has all the data.
fn missing_whole_state_note(volume: &Volume, safety: &Safety) -> Option<String> {
    if volume.restore_points.interval().is_none() || safety.following.is_some() {
        return None;
    }

    let locations = volume.registry.locations();
    let policy = volume.policy_in_effect();
    let points = volume.namespace.points.list();

    let awaits_whole_state =
        |id: BackendId| locations.gets_every_file(&id, &policy) && points.whole_on(&id).is_empty();
    let mut lagging = safety.backends.iter().filter(|backend| backend.files < backend.total_files);
    let backend = lagging.find(|backend| backend.id.parse().is_ok_and(awaits_whole_state))?;
    Some(format!("backend \"{}\" has no whole state until it has caught up", backend.id))
}

/// Returns the restore points that a hold keeps from expiring, newest first.
fn held_restore_points(volume: &Volume) -> Vec<Hold> {
    let points = volume.namespace.points.list();
    let now_s = points.clock.seconds();
    let held_points = points.all.iter().rev().filter(|point| point.is_held(now_s));
    let describe = |point: &RestorePoint| Hold {
        name: point.name(),
        time: rfc3339_rounded_up(point.created),
        lost_files: point.lost_files,
        remaining_s: (!point.held).then(|| point.kept_until_s.saturating_sub(now_s)),
        incomplete: point.is_incomplete,
    };
    held_points.take(MAX_HOLDS).map(describe).collect()
}

/// Adds the warnings, notes, locks and holds that the assessment does not cover.
fn complete_safety(volume: &Volume, safety: &mut Safety) {
    safety.warnings.splice(..0, Protections::warning(&volume.dir));
    safety.warnings.extend(Unconfirmed::warning(&volume.dir));
    safety.warnings.extend(open_folder_warning(&volume.dir));
    safety.warnings.extend(replaceable_warning(&volume.dir));
    safety.locks.extend(LockedTargets::of(&volume.dir).expiries());
    safety.locks.sort();
    safety.notes.extend(shares::status_note(volume));
    safety.notes.extend(super::shared_disks::unknown_independence(volume));
    safety.notes.extend(missing_whole_state_note(volume, safety));
    safety.holds = held_restore_points(volume);

    // Status must still answer when rows are damaged.
    match single_files::status_warning(volume) {
        Ok(warning) => safety.warnings.extend(warning),
        Err(error) => safety.warnings.push(format!("cannot read the rules of files: {error}")),
    }
    if let Err(error) = cairnfs_volume::safety::add_backlog(volume, safety) {
        safety.warnings.push(format!("cannot read the replication queue: {error}"));
    }
}

/// Gathers all sections of the status from the volume's counters and the backends' known states.
fn collect_sections(volume: &Volume, mountpoint: Option<&Path>) -> VolumeStatus {
    volume.checkpointer.await_reconciled(RECONCILE_WAIT);
    let assessor = Assessor::new(volume);
    let mut safety = assessor.assess();
    complete_safety(volume, &mut safety);

    let history = volume.history_meter.space().unwrap_or_else(|error| {
        safety.warnings.push(format!("cannot measure the space that history takes: {error}"));
        None
    });

    let scrub = super::scrub::scrub_statuses(volume).unwrap_or_else(|error| {
        safety.warnings.push(format!("cannot find the oldest unread copies: {error}"));
        Vec::new()
    });

    let stats = volume.namespace.stats();
    let progress = volume.replicator.progress();

    let runtime_settings = volume.runtime_settings.read().clone();
    let cache = cache_use(volume);
    let over_budget = cache.as_ref().and_then(|cache| cache.above_budget.clone());
    let ByteSize(local_alarm_bytes) = runtime_settings.capacity.local_alarm_bytes;
    let mut backends = vec![describe_local_store(volume, &stats, local_alarm_bytes, cache)];
    let statuses = volume.registry.statuses();
    backends.extend(statuses.iter().map(|status| describe_backend(volume, &stats, status)));

    let mut verdict = Diagnosis::new(volume, &stats, &statuses)
        .mounted_at(mountpoint)
        .verdict(&safety, over_budget.as_deref());
    add_inode_shortage(volume, &mut verdict);
    add_transitions(volume, &mut verdict, &mut safety);
    super::open_cluster::add_open_cluster(volume, &mut verdict, &mut safety);
    super::backups::add_faults(volume, &mut verdict, &mut safety);

    let mut alarms = volume.events.alarms();
    let all_files_readable =
        safety.conditions.iter().all(|condition| !condition.kind.needs_operator());
    // The subject of a capacity alarm has a `/` if it reports a failure, and not mere size.
    let is_about_size = |alarm: &replication::Alarm| {
        alarm.kind == AlarmKind::Capacity && !alarm.subject.contains('/')
    };
    safety.awaits_disk =
        verdict.awaits_disk && all_files_readable && alarms.iter().all(is_about_size);
    refresh_outage_details(&mut alarms, &statuses, &assessor);
    let next_step = next_step_with_alarms(verdict.next_step, &alarms);
    file_names::name_in_alarms(&volume.paths, &mut alarms);

    let checkpoint = describe_checkpoint(volume);
    let domain_count = count_failure_domains(volume, &statuses);
    let capacity = describe_capacity(volume, runtime_settings.capacity.alarm_bytes);
    let policy = volume.policy_in_effect();
    let paused = volume.registry.backend_table().read().is_paused();
    let backups = BackupLog::of(&volume.dir);
    VolumeStatus {
        volume: volume.identity.id.to_string(),
        state: verdict.state,
        summary: verdict.summary,
        next_step,
        safety,
        last_backup: backups.last_backup(),
        last_drill: backups.last_drill(),
        backup_targets: super::backups::target_statuses(volume),
        history,
        scrub,
        files: stats.files,
        directories: stats.directories,
        bytes: stats.bytes,
        ignored_files: stats.ignored_files,
        ignored_bytes: stats.ignored_bytes,
        policy: policy.to_string(),
        undefined_policies: volume.vfs.undefined_policies(),
        places: domain_count,
        wanted_places: policy.target.into(),
        pins: pin_counts(&stats),
        queue: QueueCounts {
            pending: progress.pending,
            failed: progress.failed,
            paused,
            automatic: runtime_settings.replication.automatic,
        },
        backends,
        checkpoint,
        alarms: alarms.iter().map(describe_alarm).collect(),
        moves: migration::active_moves(volume),
        capacity,
        memory: memory::report(volume),
    }
}

/// Makes the state at least `degraded` if the volume's disk is running out of inodes.
fn add_inode_shortage(volume: &Volume, verdict: &mut Verdict) {
    let Some(shortage) = inode_shortage(&volume.dir) else { return };
    let problem = as_sentence(&shortage);
    if verdict.state == VolumeState::Ok {
        verdict.state = VolumeState::Degraded;
        verdict.summary = problem;
    } else {
        verdict.summary = format!("{problem} {}", verdict.summary);
    }

    verdict.awaits_disk = false;
    verdict.next_step =
        Some("Delete some files on that disk; `df -i` counts its inodes.".to_owned());
}

/// Replaces the verdict while `cairn adopt` moves the files of a plain folder into the volume, or
/// after `cairn leave` has moved them out. Files in the plain folder are not protected, and the
/// usual remedies would be refused.
fn add_transitions(volume: &Volume, verdict: &mut Verdict, safety: &mut Safety) {
    for transition in [Transition::Adopting, Transition::Left] {
        match transition.folder(&volume.dir) {
            Ok(None) => {}
            Ok(Some(folder)) => {
                *verdict = Verdict {
                    state: VolumeState::AtRisk,
                    summary: as_sentence(&transition.problem(&folder)),
                    next_step: Some(as_sentence(&transition.remedy(&volume.dir, &folder))),
                    awaits_disk: false,
                };
            }
            Err(failure) => safety.warnings.push(failure.to_string()),
        }
    }
}

/// Updates the details of the `backend_down` alarms. A stored detail is as old as the monitor's
/// last check, or as the last mount.
fn refresh_outage_details(
    alarms: &mut [replication::Alarm],
    statuses: &[BackendStatus],
    assessor: &Assessor,
) {
    for alarm in alarms.iter_mut().filter(|alarm| alarm.kind == AlarmKind::BackendDown) {
        let Some(status) = statuses.iter().find(|status| status.id.as_str() == alarm.subject)
        else {
            continue;
        };
        alarm.detail = if status.state == BackendState::Down {
            assessor.describe_outage(|context| context.alarm_detail(status))
        } else {
            format!("Backend \"{}\" was unreachable, and is responding again", status.id)
        };
    }
}

/// Returns the verdict's next step, or else the advice for the first alarm.
fn next_step_with_alarms(step: Option<String>, alarms: &[replication::Alarm]) -> Option<String> {
    let Some(mut step) = step else {
        return alarms.first().map(|alarm| as_sentence(&advice(alarm)));
    };

    // A full backend keeps the data of its last whole state, which the usual advice does not free.
    if let Some(alarm) = alarms.iter().find(|alarm| alarm.subject.ends_with(WHOLE_POINT_ALARM)) {
        step.push(' ');
        step.push_str(&as_sentence(&format!("if that is not enough, {}", advice(alarm))));
    }
    Some(step)
}

fn pin_counts(stats: &Stats) -> PinCounts {
    let [below_min, below_target, at_target, over_max] = stats.pins_by_state;
    PinCounts {
        total: stats.pins,
        at_target,
        below_target,
        below_min,
        over_max,
        unverified: stats.unverified,
    }
}

fn describe_checkpoint(volume: &Volume) -> Checkpoint {
    let status = volume.checkpointer.status();
    Checkpoint {
        sequence: status.sequence,
        cid: status.cid,
        age_s: status.age_s,
        copies: status.copies.into(),
        places: status.places.iter().map(ToString::to_string).collect(),
        refused: status.refused,
    }
}

/// Returns the volume's size and the costs of its backends.
fn describe_capacity(volume: &Volume, ByteSize(alarm_bytes): ByteSize) -> Capacity {
    volume.registry.settle_spending();
    let backend_table = volume.registry.backend_table().read();
    let (costs, ceiling) = backend_table.costs();
    let spent = backend_table.used_up();
    drop(backend_table);

    Capacity {
        used_bytes: volume.namespace.holdings.bytes_without_holes(),
        alarm_bytes,
        cost_per_month: costs.to_string(),
        spent_this_month: spent.to_string(),
        cost_forecast: volume.registry.cost_forecast().to_string(),
        cost_ceiling: ceiling.map(|ceiling| ceiling.to_string()),
    }
}

/// Counts the distinct failure domains of the backends that are not draining, and of the local store
/// unless it is a cache.
fn count_failure_domains(volume: &Volume, statuses: &[BackendStatus]) -> u64 {
    let staying = statuses.iter().filter(|status| !status.draining);
    let mut domains: Vec<_> = staying.map(|status| Some(status.domain.clone())).collect();
    if !volume.registry.is_local_cache() {
        domains.push(volume.registry.domain_of(&BackendId::local()));
    }
    domains.sort();
    domains.dedup();
    domains.len() as u64
}

fn replica_count(stats: &Stats, id: &BackendId) -> u64 {
    stats.backends.get(id).map_or(0, |(copies, _)| *copies)
}

fn describe_local_store(
    volume: &Volume,
    stats: &Stats,
    alarm_bytes: u64,
    cache: Option<CacheUse>,
) -> Location {
    let usage = volume.store.usage();
    let failure = usage.as_ref().err().map(|error| format!("cannot read its usage: {error}"));
    let usage = usage.unwrap_or_default();
    Location {
        id: "local".to_owned(),
        kind: "local".to_owned(),
        url: named_path(&volume.dir).join("store").display().to_string(),
        state: if failure.is_some() { BackendState::Degraded } else { BackendState::Up },
        copies: replica_count(stats, &BackendId::local()),
        used_bytes: usage.used_bytes,
        capacity_bytes: failure.is_none().then_some(usage.capacity_bytes),
        domain: volume.registry.domain_of(&BackendId::local()),
        last_error: failure.unwrap_or_default(),
        alarm_bytes: Some(alarm_bytes),
        details: LocationDetails::Local {
            role: volume.config.store.role.as_str().to_owned(),
            cache,
        },
    }
}

fn describe_backend(volume: &Volume, stats: &Stats, status: &BackendStatus) -> Location {
    let millis = |time: Duration| time.as_millis() as u64;
    let details = BackendDetails {
        draining: status.draining,
        read_only: status.read_only,
        paused: status.paused,
        copies_count: !status.given_up && !volume.registry.is_fenced(),
        stop_bytes: status.settings.stop_bytes,
        stopped: status.stopped,
        cost_per_month: status.cost.to_string(),
        spent_this_month: status.used_up.to_string(),
        month: Month { read_bytes: status.spent.bytes_out, requests: status.spent.requests },
        tier: status.settings.tier.clone(),
        latency_ms: millis(status.latency),
        read_bytes: status.read_bytes,
        read_mib_ms: status.mebibyte.map(millis),
        send_mib_ms: status.send_mebibyte.map(millis),
        answers_by_ms: histogram(&status.latencies),
        errors: status.errors.clone(),
        encryption: UrlOptions::of(&status.url).is_encrypted().then(|| {
            let state_file = StateFile::new(KeyStore::of_volume(&volume.dir), &status.url);
            let (state, _) = state_file.progress();
            state
        }),
        public: is_public(&status.url),
    };

    Location {
        id: status.id.to_string(),
        kind: status.kind.clone(),
        url: status.url.clone(),
        state: status.state,
        copies: replica_count(stats, &status.id),
        used_bytes: volume.registry.stored_bytes(&status.id, status.used),
        capacity_bytes: status.usage.capacity_bytes,
        domain: Some(status.domain.clone()),
        last_error: status.last_error.clone(),
        alarm_bytes: Some(status.settings.alarm_bytes),
        details: LocationDetails::Backend(Box::new(details)),
    }
}

fn describe_alarm(alarm: &replication::Alarm) -> Alarm {
    Alarm {
        alarm: alarm.kind.as_str().to_owned(),
        subject: alarm.subject.clone(),
        detail: alarm.detail.clone(),
        since: humantime::format_rfc3339_seconds(alarm.since.to_system()).to_string(),
        advice: advice(alarm),
    }
}

/// Formats a latency histogram, keyed by each bucket's upper bound in milliseconds. Buckets are not
/// cumulative, and empty ones are omitted.
fn histogram(counts: &[u64]) -> BTreeMap<String, u64> {
    let last_index = counts.len().saturating_sub(1);
    let mut buckets = BTreeMap::new();
    for (index, count) in counts.iter().enumerate().filter(|(_, count)| **count > 0) {
        let bound =
            if index == last_index { "longer".to_owned() } else { (1u64 << index).to_string() };
        buckets.insert(bound, *count);
    }
    buckets
}

/// Returns the local store's cache usage, or `None` if the store is not a cache.
fn cache_use(volume: &Volume) -> Option<CacheUse> {
    let budget = volume.store.budget()?;
    let state = volume.evictor.state();
    let used_bytes = volume.store.usage().map_or(0, |usage| usage.used_bytes);
    Some(CacheUse {
        budget_bytes: budget,
        evictable_bytes: state.evictable_bytes,
        waits_for_copies_bytes: state.waits_for_copies_bytes,
        waits_for_proof_bytes: state.waits_for_proof_bytes,
        looked_s: state.at_s,
        stuck: state.stuck,
        above_budget: over_budget_reason(
            used_bytes,
            volume.namespace.stats().ignored_bytes,
            budget,
            &state,
        ),
    })
}
