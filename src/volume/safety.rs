//! Assesses whether all acknowledged writes would survive the loss of this machine, and raises an
//! alarm for each condition that prevents it.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;

use super::backend::unplugged;
use super::file_names::printable_once;
use super::handle::Volume;
use super::schedule_log::ALARM_PREFIX;
use super::workers::recovery_check::CheckRecord;
use crate::backends::{Topic, public_warning};
use crate::config::Upkeep;
use crate::metadata::{Holders, MetadataError, Namespace, PinOrder};
use crate::protocol::operations::status::safety::{
    BackendCoverage, Backlog, Condition, ConditionKind, ConflictSummary, Following, LockExpiry,
    Safety, UnreplicatedChanges,
};
use crate::replication::machine::{Candidate, Places};
use crate::replication::{
    Alarm, AlarmKind, BlockCheck, Checkpointer, Conflict, Events, Follower, OutageContext,
    Registry, Replicator,
};
use crate::runtime::Clock;
use crate::types::{BackendId, Suggestion, counted};
use crate::vfs::Vfs;

/// The conditions that raise an alarm, whether they wait for `alarm_after_s`, and the advice.
///
/// They use the existing alarm kinds, so hooks that are already configured receive them.
const ALARMS: [(ConditionKind, AlarmKind, bool, &str); 5] = [
    (
        ConditionKind::Fenced,
        AlarmKind::BelowMin,
        false,
        "run `cairn umount`; unsent data stays in the volume folder, and the next mount fast-forwards or reports a conflict",
    ),
    (
        ConditionKind::Conflict,
        AlarmKind::Corrupt,
        false,
        "compare the two sides with `cairn conflict show`, then run `cairn conflict resolve --keep SIDE` (mine or theirs)",
    ),
    (
        ConditionKind::UnreadableFiles,
        AlarmKind::Corrupt,
        true,
        "attach the backends that have them; `cairn pin ls --state below_min` lists the files",
    ),
    (
        ConditionKind::CheckpointNotReplicated,
        AlarmKind::BelowMin,
        true,
        "bring a backend back, or add one on another disk (`cairn backend add URL`)",
    ),
    (
        ConditionKind::RecoveryCheckFailed,
        AlarmKind::Corrupt,
        true,
        "fix the cause, then run `cairn heal`; or replace the backend (`cairn backend replace ID URL`)",
    ),
];

/// Starts the subject of the alarm for a backup target whose locks were not renewed.
pub(crate) const BACKUP_LOCK_ALARM: &str = "backup_lock/";

/// The subjects of a cluster's alarms.
const NO_LEADER: &str = "no_leader";
const NO_SUCCESSOR: &str = "no_successor";

/// A follower whose updates have failed for this long is `behind`.
const STALE_AFTER_MS: u64 = 15_000;
/// Maximum number of queue entries that one `cairn status` reads.
const BACKLOG_SAMPLE: usize = 512;

/// Measures the head of the replication queue, and adds the files in it to the lag.
pub(crate) fn add_backlog(volume: &Volume, safety: &mut Safety) -> Result<(), MetadataError> {
    let namespace = &volume.namespace;
    let queued = namespace.stats().queued;
    if queued == 0 || volume.follower.is_some() {
        return Ok(());
    }
    let limits = (BACKLOG_SAMPLE, BACKLOG_SAMPLE);
    let page = namespace.pins_page(&PinOrder::Waiting, None, limits, &mut |_, _| true)?;
    let mut backlog = Backlog { bytes: 0, oldest_s: 0, partial: queued > BACKLOG_SAMPLE as u64 };
    let now = volume.clock.now().seconds;
    for pin in &page.pins {
        let since = namespace.queue_row(&pin.root)?.map_or(now, |row| row.since.seconds);
        backlog.bytes =
            backlog.bytes.saturating_add(pin.record.size.saturating_sub(pin.record.holes));
        let age_s = now.saturating_sub(since).try_into().unwrap_or(0);
        backlog.oldest_s = backlog.oldest_s.max(age_s);
        if !pin.record.is_elsewhere() {
            safety.lag_ms = safety.lag_ms.max(age_s.saturating_mul(1000));
        }
    }
    safety.backlog = Some(backlog);
    Ok(())
}

/// Returns the recommended action for an alarm.
pub(crate) fn advice(alarm: &Alarm) -> String {
    if alarm.kind == AlarmKind::BackendDown {
        return alarm.kind.advice().replace(" ID", &format!(" {}", alarm.subject));
    }
    if let Some(name) = alarm.subject.strip_prefix(ALARM_PREFIX) {
        return format!("fix the cause, then run {}", Suggestion::cairn("schedule run").arg(name));
    }
    if alarm.subject.starts_with(crate::replication::MASS_CHANGE) {
        return "if the change was not intended, stop its cause and run that command".to_owned();
    }
    if alarm.subject.starts_with(BACKUP_LOCK_ALARM) {
        return "fix the cause, then run `cairn backup renew --from URL`; --stop ends its renewals"
            .to_owned();
    }
    if [NO_LEADER, NO_SUCCESSOR].contains(&alarm.subject.as_str()) {
        return format!("{} shows the state of each node", Suggestion::cairn("cluster status"));
    }
    if let Some((id, topic)) = notice_of(alarm) {
        return topic.advice().replace(" ID", &format!(" {id}"));
    }
    if alarm.kind == AlarmKind::Capacity {
        return capacity_advice(&alarm.subject);
    }
    let condition = ALARMS
        .iter()
        .find(|(condition, kind, ..)| *kind == alarm.kind && condition.as_str() == alarm.subject);
    condition.map_or(alarm.kind.advice(), |(.., advice)| advice).to_owned()
}

fn capacity_advice(subject: &str) -> String {
    let gc = Suggestion::cairn("gc --run");
    let raise = match subject {
        "cache" => return format!("{} shows what blocks eviction", Suggestion::cairn("status")),
        "volume" => {
            let raise = Suggestion::cairn("config set capacity.alarm_bytes=SIZE");
            return format!("delete files, or raise the threshold with {raise}");
        }
        "local" => Suggestion::cairn("config set capacity.local_alarm_bytes=SIZE"),
        id => Suggestion::cairn("backend set").arg(id).words("alarm=SIZE"),
    };
    format!("free space there ({gc}); if it has enough, raise the threshold with {raise}")
}

/// Returns the kind and subject of the alarm for an urgent notice of a backend.
fn alarm_for(id: &BackendId, topic: Topic) -> (AlarmKind, String) {
    let kind = match topic {
        Topic::Funds => AlarmKind::Cost,
        Topic::Collection | Topic::Trimming => AlarmKind::Capacity,
        _ => AlarmKind::BelowMin,
    };
    (kind, format!("{id}/{}", topic.as_str()))
}

/// The inverse of [`alarm_for`].
fn notice_of(alarm: &Alarm) -> Option<(BackendId, Topic)> {
    let (id, name) = alarm.subject.split_once('/')?;
    Some((id.parse().ok()?, Topic::URGENT.into_iter().find(|topic| topic.as_str() == name)?))
}

pub(crate) struct Assessor {
    namespace: Arc<Namespace>,
    registry: Arc<Registry>,
    checkpointer: Arc<Checkpointer>,
    vfs: Arc<Vfs>,
    replicator: Arc<Replicator>,
    upkeep: Arc<RwLock<Upkeep>>,
    clock: Arc<dyn Clock>,
    follower: Option<Arc<Follower>>,
}

impl Assessor {
    pub fn new(volume: &Volume) -> Self {
        Self {
            namespace: Arc::clone(&volume.namespace),
            registry: Arc::clone(&volume.registry),
            checkpointer: Arc::clone(&volume.checkpointer),
            vfs: Arc::clone(&volume.vfs),
            replicator: Arc::clone(&volume.replicator),
            upkeep: Arc::clone(&volume.upkeep),
            clock: Arc::clone(&volume.clock),
            follower: volume.follower.clone(),
        }
    }

    /// Calls `describe` with the current context of any outage.
    pub fn describe_outage(&self, describe: impl FnOnce(&OutageContext<'_>) -> String) -> String {
        let (places, paused) = {
            let backends = self.registry.fleet().read();
            (backends.places(), backends.is_paused())
        };
        let settings = self.upkeep.read().replication.clone();
        describe(&OutageContext {
            namespace: &self.namespace,
            places: &places,
            policy: &self.replicator.policies().base(),
            grace: Duration::from_secs(settings.grace_s),
            automatic: settings.automatic,
            paused,
            now: self.clock.now(),
        })
    }

    pub fn assess(&self) -> Safety {
        // Before the coverage, so that a check that ends meanwhile shows in one of the two.
        let (places, being_checked) = self.backends_being_checked();
        let (stats, coverage) = (self.namespace.stats(), self.namespace.holdings.coverage());
        let mut metadata = self.checkpointer.metadata_state();
        metadata
            .holders
            .retain(|id| self.vfs.journal().is_complete_at(id) && !self.is_outdated_disk(id));
        let protects = |id: &BackendId| places.get(id).is_some_and(|one| protects(one, &places));
        let conflicts: Vec<_> = self.checkpointer.conflicts().iter().map(summary).collect();
        let mut conditions = Vec::new();
        let mut add = |kind, detail: String| conditions.push(Condition { kind, detail });
        let files = |count| counted(count, "file has", "files have");

        if let Some(reason) = self.registry.fence_reason() {
            add(ConditionKind::Fenced, format!("This mount accepts no writes: {reason}."));
        }
        if !conflicts.is_empty() {
            let count = counted(conflicts.len() as u64, "conflict is", "conflicts are");
            let detail = format!("Another copy of this volume has diverged; {count} unresolved.");
            add(ConditionKind::Conflict, detail);
        }
        let following = self.follower.as_deref().map(following);
        // A follower learns of a file before it learns of its replicas.
        let is_pending = |holders: &Holders| following.is_some() && holders.copies.is_empty();
        let unreadable =
            coverage.files(|holders| !is_pending(holders) && is_unreadable(holders, &places));
        if unreadable > 0 {
            let detail = format!("{} no reachable copy.", files(unreadable));
            add(ConditionKind::UnreadableFiles, detail);
        } else if let held @ 1.. = self.vfs.write.recovery.held_files().len() as u64 {
            let detail = "damaged data that only the journal of a backend can repair.";
            add(ConditionKind::UnreadableFiles, format!("{} {detail}", files(held)));
        }
        let is_empty = stats.files == 0 && stats.directories <= 1;
        let has_remote = places.all.iter().any(|one| is_remote(one, &places));
        // Only the writer knows what is not replicated yet.
        let fenced = self.registry.is_fenced() || following.is_some();
        if has_remote && !is_empty && !fenced && !metadata.holders.iter().any(protects) {
            let is_offline = |id| places.get(id).is_some_and(|one| is_remote(one, &places));
            let detail = if self.is_every_backend_unplugged(&places) {
                "The latest changes exist only on this machine."
            } else if metadata.holders.iter().any(is_offline) {
                "Every backend that is up to date is unreachable."
            } else {
                "The latest changes to files or their attributes are on no backend yet."
            };
            add(ConditionKind::CheckpointNotReplicated, detail.to_owned());
        }
        let local_only = coverage
            .files(|holders| !holders.copies.iter().any(|copy| copy.trusted && protects(&copy.id)));
        if local_only > 0 && !fenced && self.is_every_backend_unplugged(&places) {
            let files = counted(local_only, "file exists", "files exist");
            add(ConditionKind::LocalOnlyFiles, format!("{files} only on this machine."));
        } else if local_only > 0 && !fenced {
            let detail = format!("{} no trusted copy outside this disk.", files(local_only));
            add(ConditionKind::LocalOnlyFiles, detail);
        } else if !has_remote && !is_empty && following.is_none() {
            let detail = "The volume has no backend outside this disk.".to_owned();
            add(ConditionKind::LocalOnlyFiles, detail);
        }
        let open = self.vfs.write.interval.uncommitted();
        let local_syncs = metadata.local_syncs || open.acknowledged || self.has_stranded_bytes();
        if local_syncs && has_remote && !is_empty {
            let detail = "Some synced changes are only on this disk so far.".to_owned();
            add(ConditionKind::LocalSyncs, detail);
        }
        if open.overdue > 0 {
            let detail =
                format!("{} changes that are overdue for replication.", files(open.overdue));
            add(ConditionKind::OpenFilesOverdue, detail);
        }
        let oldest_s = open.oldest.as_secs();
        let unreplicated = UnreplicatedChanges { files: open.files, bytes: open.bytes, oldest_s };
        if let Some(id) = metadata.ahead.first() {
            let detail = format!("Backend \"{id}\" has newer changes; the next mount loads them.");
            add(ConditionKind::Behind, detail);
        }
        if let Some(problem) = following.as_ref().and_then(stale_cause) {
            add(
                ConditionKind::Behind,
                format!("This mount may lack the writer's changes: {problem}."),
            );
        }
        let leaderless = self.registry.peers().and_then(|peers| peers.leader_problem());
        if self.vfs.base.access.is_frozen() {
            let standby = "This node is not its cluster's leader, and does not follow one yet";
            add(ConditionKind::Behind, format!("{}.", leaderless.as_deref().unwrap_or(standby)));
        }
        let unreplayed = match following {
            Some(_) => Ok(0),
            None => self.namespace.chains.unreplayed_chains().map(|chains| chains.len() as u64),
        };
        match unreplayed {
            Ok(0) => {}
            Ok(count) => {
                let detail =
                    "newer changes in a backend's journal; a mount with all backends loads them";
                add(ConditionKind::Behind, format!("{} {detail}.", files(count)));
            }
            Err(error) => add(ConditionKind::Behind, format!("Cannot check the journal: {error}.")),
        }
        let lag = if has_remote && !self.vfs.is_read_only() {
            self.vfs.journal().lag().max(open.oldest_closed)
        } else {
            Duration::ZERO
        };
        if let Some(id) = metadata.unchecked.first().or(being_checked.first()) {
            add(ConditionKind::BackendUnchecked, format!("Backend \"{id}\" is being checked."));
        } else if let Some(new) = (places.all.iter())
            .find(|one| !is_empty && self.checkpointer.lacks_first_checkpoint(&one.id))
        {
            let detail = format!("Backend \"{}\" has no checkpoint to recover from yet.", new.id);
            add(ConditionKind::BackendUnchecked, detail);
        }

        let checks = self.recovery_checks(&places);
        if let Some((id, problem)) =
            checks.iter().find_map(|(id, check)| Some((id, check.problem.as_ref()?)))
        {
            let detail = format!("A recovery could not start from backend \"{id}\": {problem}.");
            add(ConditionKind::RecoveryCheckFailed, printable_once(&detail));
        }
        if BlockCheck::is_pending(&self.namespace).unwrap_or(true) {
            let detail = "The blocks of some recovered files have not been looked for yet.";
            add(ConditionKind::RecoveryUnverified, detail.to_owned());
        }

        let total_files = stats.files.max(coverage.files(|_| true));
        let set = self.registry.voting.known().unwrap_or_default();
        let markers = self.registry.markers();
        let cover = |backend: &Candidate| {
            // Without a leader, nothing updates the records of a voter that was wiped or is behind.
            let voter =
                set.voters.iter().find(|(_, id)| **id == backend.id).map(|(store, _)| store);
            let is_lost = backend.given_up
                || voter.zip(markers.get(&backend.id)).is_some_and(|(voter, found)| voter != found);

            let has = |holders: &Holders| {
                holders.copies.iter().any(|copy| copy.trusted && copy.id == backend.id)
            };
            let lacks = coverage.files(|holders| !has(holders));
            let checkpoint = is_empty || (!local_syncs && metadata.holders.contains(&backend.id));
            let check = checks.get(&backend.id).cloned().unwrap_or_default();
            let checkpoint = checkpoint && check.problem.is_none();
            BackendCoverage {
                id: backend.id.to_string(),
                recovery_checked: (check.passed)
                    .map(|at| humantime::format_rfc3339_seconds(at.to_system()).to_string()),
                complete: lacks == 0
                    && checkpoint
                    && !is_lost
                    && voter.is_none_or(|store| set.members.contains(store))
                    && !being_checked.contains(&backend.id),
                files: if is_lost { 0 } else { total_files - lacks },
                total_files,
                checkpoint,
            }
        };
        let backends = places.all.iter().filter(|one| !one.id.is_local()).map(cover).collect();
        let (mut warnings, mut public_backends) = (warnings(&places), Vec::new());
        for spec in self.registry.specs() {
            if let Some(warning) = public_warning(&spec) {
                warnings.push(warning);
                public_backends.push(spec.id.to_string());
            }
        }
        warnings.extend(leaderless.filter(|_| following.is_some()));
        let notices = self.registry.notices().into_iter();
        let notices = notices.filter(|(_, notice)| !Topic::URGENT.contains(&notice.topic));
        warnings.extend(notices.map(|(id, notice)| format!("backend \"{id}\": {notice}")));
        Safety {
            conditions,
            backends,
            conflicts,
            warnings,
            public_backends,
            locks: self.locks(),
            unplugged: unplugged::disks(&self.registry, &self.namespace),
            unreplicated,
            backlog: None,
            lag_ms: lag.as_millis() as u64,
            journal_files: self.namespace.chains.count() as u64,
            following,
        }
    }

    /// Returns the locations, and the backends whose copies the coverage may count wrongly: their
    /// check has not ended, or it has found damage that is not recorded yet.
    fn backends_being_checked(&self) -> (Arc<Places>, Vec<BackendId>) {
        let backends = self.registry.fleet().read();
        let places = backends.places();
        let mut unchecked = backends.returned();
        drop(backends);
        let records = self.namespace.backend_records().unwrap_or_else(|error| {
            tracing::error!(%error, "cannot read the records of the backends");
            Vec::new()
        });
        for backend in &places.all {
            let record = records.iter().find(|(id, _)| *id == backend.id);
            let recorded = record.map(|(_, record)| record.trusted_since).unwrap_or_default();
            if backend.trusted_since > recorded {
                unchecked.push(backend.id.clone());
            }
        }
        (places, unchecked)
    }

    /// Returns whether an unplugged disk lacks any change. A backend that is attached gets some time
    /// to receive those that nobody has synced, but this one will not receive them.
    fn is_outdated_disk(&self, id: &BackendId) -> bool {
        let has_every_change = || {
            self.checkpointer.has_every_change(id).unwrap_or_else(|error| {
                tracing::error!(%error, "cannot check the metadata for changes");
                false
            })
        };
        self.registry.is_unplugged(id)
            && (self.vfs.write.interval.uncommitted().files > 0 || !has_every_change())
    }

    fn is_every_backend_unplugged(&self, places: &Places) -> bool {
        let mut backends = places.all.iter().filter(|one| is_remote(one, places)).peekable();
        backends.peek().is_some() && backends.all(|one| self.registry.is_unplugged(&one.id))
    }

    /// Returns whether a condition ends when the removable disks return, which are not overdue.
    fn awaits_disks(&self, condition: ConditionKind) -> bool {
        let places = self.registry.places();
        let is_lost = |holders: &Holders| {
            is_unreadable(holders, &places)
                && !holders.copies.iter().any(|copy| self.registry.is_unplugged(&copy.id))
        };
        match condition {
            _ if places.unplugged.is_empty() => false,
            ConditionKind::CheckpointNotReplicated => self.is_every_backend_unplugged(&places),
            ConditionKind::UnreadableFiles => {
                self.vfs.write.recovery.held_files().is_empty()
                    && self.namespace.holdings.coverage().files(is_lost) == 0
            }
            _ => false,
        }
    }

    fn locks(&self) -> Vec<LockExpiry> {
        let backends = self.registry.reachable().into_iter();
        backends
            .filter_map(|(id, one)| Some(LockExpiry::new(id.to_string(), one.locked_until()?)))
            .collect()
    }

    fn recovery_checks(&self, places: &Places) -> BTreeMap<BackendId, CheckRecord> {
        let load = |backend: &Candidate| {
            let record = CheckRecord::load(&self.namespace, &backend.id);
            (backend.id.clone(), record.unwrap_or_else(|error| CheckRecord::unreadable(&error)))
        };
        places.all.iter().filter(|one| !one.id.is_local()).map(load).collect()
    }

    fn has_stranded_bytes(&self) -> bool {
        self.vfs.write.recovery.has_stranded_bytes().unwrap_or_else(|error| {
            tracing::error!(%error, "cannot read the staged files");
            true
        })
    }

    /// Raises and clears the alarms of the conditions.
    pub fn observe(&self, events: &Events, delay: Duration) {
        let conditions = self.assess().conditions;
        for (condition, kind, delayed, _) in ALARMS {
            let cause = conditions.iter().find(|one| one.kind == condition);
            let cause = cause.filter(|_| !self.awaits_disks(condition));
            let cause = cause.map(|one| one.detail.trim_end_matches('.'));
            let delay = if delayed { delay } else { Duration::ZERO };
            events.observe(kind, condition.as_str(), cause, delay);
        }
        let peers = self.registry.peers();
        let problems = peers.map(|peers| [peers.leader_problem(), peers.successor_problem()]);
        for (subject, cause) in
            [NO_LEADER, NO_SUCCESSOR].into_iter().zip(problems.unwrap_or_default())
        {
            events.observe(AlarmKind::BelowMin, subject, cause.as_deref(), delay);
        }
        self.observe_notices(events);
    }

    fn observe_notices(&self, events: &Events) {
        let notices = self.registry.notices();
        for (id, notice) in notices.iter().filter(|(_, one)| Topic::URGENT.contains(&one.topic)) {
            let (kind, subject) = alarm_for(id, notice.topic);
            events.raise(kind, &subject, &format!("Backend \"{id}\": {}", notice.text));
        }
        for alarm in events.alarms() {
            let Some((id, topic)) = notice_of(&alarm) else { continue };
            // An unreachable backend has observed nothing, so its alarms stay.
            let is_down = self.registry.contains(&id) && self.registry.get(&id).is_none();
            if !is_down && !notices.iter().any(|(of, one)| *of == id && one.topic == topic) {
                events.clear(alarm.kind, &alarm.subject);
            }
        }
    }
}

/// Returns the position and lag of a follower.
pub(crate) fn following(follower: &Follower) -> Following {
    let progress = follower.progress();
    let lag_ms = progress.current_at.map(|at| at.elapsed().as_millis() as u64);
    Following { sequence: progress.sequence(), lag_ms, problem: progress.problem }
}

pub(super) fn stale_cause(following: &Following) -> Option<&String> {
    following.problem.as_ref().filter(|_| following.lag_ms.is_none_or(|lag| lag >= STALE_AFTER_MS))
}

/// Returns whether a backend holds replicas on a different device than the volume folder.
fn is_remote(backend: &Candidate, places: &Places) -> bool {
    let local = places.get(&BackendId::local());
    backend.holds_copies() && local.is_some_and(|local| local.domains[0] != backend.domains[0])
}

fn protects(backend: &Candidate, places: &Places) -> bool {
    is_remote(backend, places) && !backend.given_up
}

fn is_unreadable(holders: &Holders, places: &Places) -> bool {
    if holders.copies.is_empty() {
        // A cache holds new files without a replica record.
        return holders.all_bad || !places.is_local_cache();
    }
    !holders.copies.iter().any(|copy| places.get(&copy.id).is_some_and(|one| one.readable))
}

/// Returns the backends that share a disk with the volume folder.
pub(crate) fn same_disk_backends(places: &Places) -> impl Iterator<Item = &Candidate> {
    places.all.iter().filter(|one| !one.id.is_local() && one.durable && !is_remote(one, places))
}

/// Returns a warning for each backend that shares a disk with the volume folder.
pub(crate) fn warnings(places: &Places) -> Vec<String> {
    let warn = |backend: &Candidate| {
        format!(
            "backend \"{}\" is on the same disk as the volume folder, so it does not protect against the loss of that disk",
            backend.id
        )
    };
    same_disk_backends(places).map(warn).collect()
}

/// Returns a warning if other users can enter the volume folder. Its mode, 0700 at creation, is the
/// only protection of the data in it.
pub(crate) fn open_folder_warning(dir: &Path) -> Option<String> {
    let is_open = std::fs::metadata(dir).is_ok_and(|meta| meta.permissions().mode() & 0o011 != 0);
    is_open.then(|| {
        format!(
            "other users can enter the volume folder and read every file's content there; run {}",
            Suggestion::program("chmod 700").path(dir)
        )
    })
}

pub(crate) fn summary(conflict: &Conflict) -> ConflictSummary {
    let manifest = &conflict.head.manifest;
    ConflictSummary {
        id: conflict.id.clone(),
        cid: conflict.head.cid.to_string(),
        written: humantime::format_rfc3339_seconds(manifest.created.to_system()).to_string(),
        files: manifest.files,
        bytes: manifest.bytes,
        readable: conflict.is_complete(),
    }
}
