//! Judges whether all acknowledged writes would survive the loss of this machine. Performs no I/O.
//!
//! Each rule looks at the [`SafetyFacts`] and, if its condition holds, describes it in a sentence
//! for the user. The volume is `ok` only if no rule applies. [`coverage`] answers the narrower
//! question of what one backend could restore by itself.

use cairnfs_base::types::input::time::rfc3339;
use cairnfs_base::types::{ByteSize, counted};

use super::facts::{BackendFacts, SafetyFacts};
use crate::file_names::printable_once;
use crate::protocol::operations::status::safety::{
    BackendCoverage, Condition, ConditionKind, Following, WholeCoverage,
};

/// A follower whose updates have failed for this long is `behind`.
const STALE_AFTER_MS: u64 = 15_000;

/// Returns the description of a condition, if the volume is in it.
type Rule = fn(&SafetyFacts) -> Option<String>;

/// The conditions and the rules that detect them, the most serious first.
const RULES: [(ConditionKind, Rule); 17] = [
    (ConditionKind::MetadataDamaged, metadata_damaged),
    (ConditionKind::Fenced, fenced),
    (ConditionKind::Conflict, conflict),
    (ConditionKind::UnreadableFiles, unreadable_files),
    (ConditionKind::PublicBackend, public_backend),
    (ConditionKind::CheckpointNotReplicated, changes_not_replicated),
    (ConditionKind::LocalOnlyFiles, local_only_files),
    (ConditionKind::LocalSyncs, local_syncs),
    (ConditionKind::OpenFilesOverdue, open_files_overdue),
    (ConditionKind::Behind, behind_a_backend),
    (ConditionKind::Behind, behind_the_writer),
    (ConditionKind::Behind, standby),
    (ConditionKind::Behind, behind_the_journal),
    (ConditionKind::BackendUnchecked, backend_unchecked),
    (ConditionKind::RecoveryCheckFailed, recovery_check_failed),
    (ConditionKind::RecoveryUnverified, recovery_unverified),
    (ConditionKind::NoOffMachineCopy, no_off_machine_copy),
];

/// Returns the conditions that keep the volume from being reported as `ok`.
pub(super) fn conditions(facts: &SafetyFacts) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for (kind, rule) in RULES {
        if let Some(detail) = rule(facts) {
            conditions.push(Condition { kind, detail });
        }
    }
    conditions
}

/// Returns what one backend could restore by itself.
pub(super) fn coverage(facts: &SafetyFacts, backend: &BackendFacts) -> BackendCoverage {
    let is_lost = backend.is_past_grace_period || backend.is_wiped;
    let can_start_recovery = backend.recovery_problem.is_none();
    let has_changes = backend.has_every_change && !facts.has_local_syncs;
    let has_usable_checkpoint = can_start_recovery && (has_changes || !facts.has_content);
    let is_trusted = !is_lost && !backend.is_out_of_sync && !backend.is_being_checked;

    // An unplugged disk keeps its last complete restore point, even after its copies have stopped
    // counting.
    let last_complete_restore_point = if can_start_recovery && !backend.is_wiped {
        backend.last_complete_restore_point
    } else {
        None
    };
    BackendCoverage {
        id: backend.id.to_string(),
        complete: backend.missing_files == 0 && has_usable_checkpoint && is_trusted,
        files: if is_lost { 0 } else { facts.total_files.saturating_sub(backend.missing_files) },
        total_files: facts.total_files,
        counts_versions: facts.includes_snapshot_files,
        checkpoint: has_usable_checkpoint,
        recovery_checked: backend.recovery_checked.map(rfc3339),
        whole: last_complete_restore_point.map(|time| WholeCoverage {
            time: rfc3339(time),
            waiting_files: backend.missing_files.saturating_sub(backend.omitted_files),
            omitted_files: backend.omitted_files,
        }),
    }
}

/// Returns whether a condition is only due to removable disks that are unplugged for no longer than
/// they are allowed to be, so that it ends when they return.
pub(super) fn is_due_to_unplugged_disks(facts: &SafetyFacts, condition: ConditionKind) -> bool {
    match condition {
        _ if !facts.has_unplugged_disk => false,
        ConditionKind::CheckpointNotReplicated => is_every_backend_unplugged(facts),
        ConditionKind::UnreadableFiles => facts.damaged_files == 0 && facts.lost_files == 0,
        _ => false,
    }
}

/// Returns why a follower's updates fail, unless one has succeeded recently.
pub(crate) fn stale_cause(following: &Following) -> Option<&String> {
    let is_stale = following.lag_ms.is_none_or(|lag| lag >= STALE_AFTER_MS);
    if is_stale { following.problem.as_ref() } else { None }
}

fn remote_backends(facts: &SafetyFacts) -> impl Iterator<Item = &BackendFacts> {
    facts.backends.iter().filter(|backend| backend.is_remote)
}

pub(super) fn has_remote_backend(facts: &SafetyFacts) -> bool {
    remote_backends(facts).next().is_some()
}

fn is_every_backend_unplugged(facts: &SafetyFacts) -> bool {
    has_remote_backend(facts) && remote_backends(facts).all(|backend| backend.is_unplugged)
}

/// Returns whether this session writes the volume. Only then does it know what is not replicated
/// yet.
pub(super) fn is_writer(facts: &SafetyFacts) -> bool {
    facts.fence_reason.is_none() && facts.following.is_none()
}

fn files_have(count: u64) -> String {
    counted(count, "file has", "files have")
}

fn metadata_damaged(facts: &SafetyFacts) -> Option<String> {
    let damage = facts.metadata_damage.as_ref()?;
    Some(format!("The local metadata is damaged ({damage})."))
}

fn fenced(facts: &SafetyFacts) -> Option<String> {
    let reason = facts.fence_reason.as_ref()?;
    Some(format!("This mount accepts no writes: {reason}."))
}

fn conflict(facts: &SafetyFacts) -> Option<String> {
    (facts.conflicts > 0).then(|| {
        let count = counted(facts.conflicts, "conflict is", "conflicts are");
        format!("Another copy of this volume has diverged; {count} unresolved.")
    })
}

fn unreadable_files(facts: &SafetyFacts) -> Option<String> {
    if facts.unreadable_files > 0 {
        return Some(format!("{} no reachable copy.", files_have(facts.unreadable_files)));
    }
    (facts.damaged_files > 0).then(|| {
        let files = files_have(facts.damaged_files);
        format!("{files} uncommitted data that this disk has damaged; see `cairn events`.")
    })
}

fn public_backend(facts: &SafetyFacts) -> Option<String> {
    let backend = facts.withheld.first()?;
    is_writer(facts).then(|| backend.problem())
}

fn changes_not_replicated(facts: &SafetyFacts) -> Option<String> {
    let up_to_date = || remote_backends(facts).filter(|backend| backend.has_every_change);
    let is_replicated = up_to_date().any(|backend| !backend.is_past_grace_period);
    if is_replicated || !has_remote_backend(facts) || !facts.has_content || !is_writer(facts) {
        return None;
    }

    let detail = if is_every_backend_unplugged(facts) {
        "The latest changes exist only on this machine."
    } else if up_to_date().next().is_some() {
        "Every backend that is up to date is unreachable."
    } else {
        "The latest changes to files or their attributes are on no backend yet."
    };
    Some(detail.to_owned())
}

fn local_only_files(facts: &SafetyFacts) -> Option<String> {
    let count = facts.local_only_files;
    if count > 0 && is_writer(facts) {
        return Some(if is_every_backend_unplugged(facts) {
            format!("{} only on this machine.", counted(count, "file exists", "files exist"))
        } else {
            format!("{} no trusted copy outside this disk.", files_have(count))
        });
    }

    let is_alone = !has_remote_backend(facts) && facts.has_content && facts.following.is_none();
    is_alone.then(|| "The volume has no backend outside this disk.".to_owned())
}

fn no_off_machine_copy(facts: &SafetyFacts) -> Option<String> {
    if !is_writer(facts) {
        return None;
    }
    if facts.on_machine_files > 0 {
        let files = files_have(facts.on_machine_files);
        let bytes = ByteSize(facts.on_machine_bytes);
        return Some(format!("{files} no copy off this machine ({bytes})."));
    }

    // A recovery also needs the names, and the data that only the journal has so far.
    let has_changes = facts.backends.iter().any(|backend| {
        backend.is_off_machine && backend.has_every_change && !backend.is_past_grace_period
    });
    let applies = facts.has_off_machine_destination && facts.has_content && !has_changes;
    applies.then(|| "The latest changes have not left this machine yet.".to_owned())
}

fn local_syncs(facts: &SafetyFacts) -> Option<String> {
    let applies = facts.has_local_syncs && has_remote_backend(facts) && facts.has_content;
    applies.then(|| "Some closed or synced files are only on this disk so far.".to_owned())
}

fn open_files_overdue(facts: &SafetyFacts) -> Option<String> {
    let count = facts.overdue_files;
    (count > 0).then(|| format!("{} changes that are overdue for replication.", files_have(count)))
}

fn behind_a_backend(facts: &SafetyFacts) -> Option<String> {
    let id = facts.backend_with_newer_changes.as_ref()?;
    Some(format!("Backend \"{id}\" has newer changes; the next mount loads them."))
}

fn behind_the_writer(facts: &SafetyFacts) -> Option<String> {
    let problem = stale_cause(facts.following.as_ref()?)?;
    Some(format!("This mount may lack the writer's changes: {problem}."))
}

fn standby(facts: &SafetyFacts) -> Option<String> {
    let usual = "This node is not its cluster's leader, and does not follow one yet";
    facts.is_standby.then(|| format!("{}.", facts.leader_problem.as_deref().unwrap_or(usual)))
}

fn behind_the_journal(facts: &SafetyFacts) -> Option<String> {
    if let Some(error) = &facts.journal_error {
        return Some(format!("Cannot check the journal: {error}."));
    }

    (facts.unreplayed_files > 0).then(|| {
        let files = files_have(facts.unreplayed_files);
        format!(
            "{files} changes that only a backend's journal has. Connect every backend, or remove \
             a lost one with `cairn backend remove ID --force`."
        )
    })
}

fn backend_unchecked(facts: &SafetyFacts) -> Option<String> {
    if let Some(id) = &facts.unchecked_backend {
        return Some(format!("Backend \"{id}\" is being checked."));
    }
    let new_backend = facts
        .backends
        .iter()
        .find(|backend| facts.has_content && backend.lacks_first_checkpoint)?;
    Some(format!("Backend \"{}\" has no checkpoint to recover from yet.", new_backend.id))
}

fn recovery_check_failed(facts: &SafetyFacts) -> Option<String> {
    let failures = facts
        .backends
        .iter()
        .filter_map(|backend| Some((&backend.id, backend.recovery_problem.as_ref()?)));
    let (id, problem) = failures.min()?;
    Some(printable_once(&format!("A recovery could not start from backend \"{id}\": {problem}.")))
}

fn recovery_unverified(facts: &SafetyFacts) -> Option<String> {
    let detail = "The blocks of some recovered files have not been looked for yet.";
    facts.is_block_check_pending.then(|| detail.to_owned())
}
