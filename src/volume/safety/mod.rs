//! Assesses whether all acknowledged writes would survive the loss of this machine.
//!
//! The [`Assessor`] gathers `facts` from the running volume, and `verdict` judges them. The
//! judgement performs no I/O, so each rule can be tested on constructed facts. Its result is a list
//! of *conditions*, which the status shows and from which `alarms` raises alarms.
//!
//! The *holders* of a file are the locations with a copy of it, and the *coverage* counts the files
//! for each set of holders. A backend's *last complete restore point* is the newest one of which it
//! has all data. [`WholePoints`] tracks it.

mod alarms;
mod facts;
#[cfg(test)]
mod tests;
mod verdict;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;

pub use self::alarms::{BACKUP_LOCK_ALARM, MASS_CHANGE_TITLE, advice, alarm_title};
use self::facts::{BackendFacts, SafetyFacts};
pub(super) use self::verdict::stale_cause;
use cairnfs_backends::{Topic, Withheld};
use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{BackendId, Suggestion, Timestamp, counted};
use cairnfs_metadata::{Holders, MetadataError, Namespace, PinOrder};
use cairnfs_replication::machine::{Candidate, Locations};
use cairnfs_replication::{
    BlockCheck, Checkpointer, Conflict, Events, Follower, OutageContext, Registry, Replicator,
    WholePoints,
};
use cairnfs_vfs::Vfs;

use super::backend::unplugged;
use super::handle::Volume;
use super::workers::recovery_check::CheckRecord;
use crate::config::RuntimeSettings;
use crate::protocol::operations::status::safety::{
    Backlog, ConflictSummary, Following, LockExpiry, Safety, UnreplicatedChanges,
};

/// Maximum number of queue entries that one `cairn status` reads.
const BACKLOG_SAMPLE: usize = 512;
/// The permission of a directory's group and of other users to enter it.
const GROUP_AND_OTHER_SEARCH: u32 = 0o011;

/// Sets the backlog of `safety` from the first entries of the replication queue. Raises its lag to
/// the age of the oldest of them that is on no backend.
pub fn add_backlog(volume: &Volume, safety: &mut Safety) -> Result<(), MetadataError> {
    let namespace = &volume.namespace;
    let queued = namespace.stats().queued;
    if queued == 0 || volume.follower.is_some() {
        return Ok(());
    }

    // Both the entries that are returned and those that are examined are limited.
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

/// The locations at one moment, and the backends whose contents were being checked then.
struct CheckStatus {
    locations: Arc<Locations>,
    /// The backends whose copies the coverage may count wrongly: their check has not ended, or it
    /// has found damage that is not recorded yet.
    being_checked: Vec<BackendId>,
}

/// Gathers the safety facts from a running volume, for its status and its alarms.
pub struct Assessor {
    namespace: Arc<Namespace>,
    registry: Arc<Registry>,
    checkpointer: Arc<Checkpointer>,
    whole_points: Arc<WholePoints>,
    vfs: Arc<Vfs>,
    replicator: Arc<Replicator>,
    runtime_settings: Arc<RwLock<RuntimeSettings>>,
    clock: Arc<dyn Clock>,
    follower: Option<Arc<Follower>>,
}

impl Assessor {
    pub fn new(volume: &Volume) -> Self {
        Self {
            namespace: Arc::clone(&volume.namespace),
            registry: Arc::clone(&volume.registry),
            checkpointer: Arc::clone(&volume.checkpointer),
            whole_points: Arc::clone(&volume.whole_points),
            vfs: Arc::clone(&volume.vfs),
            replicator: Arc::clone(&volume.replicator),
            runtime_settings: Arc::clone(&volume.runtime_settings),
            clock: Arc::clone(&volume.clock),
            follower: volume.follower.clone(),
        }
    }

    /// Calls `describe` with the current context of any outage.
    pub fn describe_outage(&self, describe: impl FnOnce(&OutageContext<'_>) -> String) -> String {
        let backends = self.registry.backend_table().read();
        let locations = backends.locations();
        let paused = backends.is_paused();
        drop(backends);

        let settings = self.runtime_settings.read().replication.clone();
        describe(&OutageContext {
            namespace: &self.namespace,
            locations: &locations,
            policy: &self.replicator.policies().base(),
            grace: Duration::from_secs(settings.grace_s),
            automatic: settings.automatic,
            paused,
            now: self.clock.now(),
        })
    }

    /// Returns the verdict on the volume's present state.
    pub fn assess(&self) -> Safety {
        let facts = self.gather_facts();
        let uncommitted = self.vfs.uncommitted();
        let lag = if verdict::has_remote_backend(&facts) && !self.vfs.is_read_only() {
            self.vfs.journal().lag().max(uncommitted.oldest_closed)
        } else {
            Duration::ZERO
        };

        let oldest_s = uncommitted.oldest.as_secs();
        Safety {
            conditions: verdict::conditions(&facts),
            backends: facts
                .backends
                .iter()
                .map(|backend| verdict::coverage(&facts, backend))
                .collect(),
            conflicts: self.checkpointer.conflicts().iter().map(summary).collect(),
            warnings: self.warnings(&facts),
            notes: unpinned_note(&facts).into_iter().collect(),
            holds: Vec::new(),
            public_backends: facts.withheld.iter().map(|backend| backend.id.to_string()).collect(),
            locks: self.locks(),
            unplugged: unplugged::disks(&self.registry, &self.namespace),
            awaits_disk: false,
            backups_only: false,
            unreplicated: UnreplicatedChanges {
                files: uncommitted.files,
                bytes: uncommitted.bytes,
                oldest_s,
            },
            backlog: None,
            lag_ms: lag.as_millis() as u64,
            journal_files: self.namespace.chains.count() as u64,
            following: facts.following,
        }
    }

    /// Collects the problems that the status shows, but that do not affect its verdict.
    fn warnings(&self, facts: &SafetyFacts) -> Vec<String> {
        let mut texts = same_disk_warnings(&self.registry.locations());
        if facts.following.is_some() {
            texts.extend(facts.leader_problem.clone());
        }

        // Urgent notices raise alarms instead.
        let notices = self.registry.notices().into_iter();
        let notices = notices.filter(|(_, notice)| !Topic::URGENT.contains(&notice.topic));
        texts.extend(notices.map(|(id, notice)| format!("backend \"{id}\": {notice}")));
        texts
    }

    /// Raises and clears the alarms of the conditions.
    pub fn observe(&self, events: &Events, delay: Duration) {
        alarms::update_alarms(&self.gather_facts(), &self.registry, events, delay);
    }

    /// Raises the alarms for withheld backends without waiting for the monitor, and returns those
    /// backends.
    pub fn raise_withheld(&self, events: &Events) -> Vec<Withheld> {
        let facts = self.gather_facts();
        alarms::update_withheld_alarms(&facts, events).to_vec()
    }

    fn gather_facts(&self) -> SafetyFacts {
        // Read the state of the checks before the coverage. A check that ends in between is then
        // still reported as running, and its result cannot be missed.
        let CheckStatus { locations, being_checked } = self.check_status();
        let stats = self.namespace.stats();
        let coverage = self.namespace.holdings.coverage();
        let metadata = self.checkpointer.metadata_state();
        let uncommitted = self.vfs.uncommitted();
        let following = self.follower.as_deref().map(following);

        let backends =
            locations.all.iter().filter(|location| !location.id.is_local()).map(|backend| {
                let id = &backend.id;
                let has_every_change = metadata.holders.contains(id)
                    && self.vfs.journal().is_complete_at(id)
                    && !self.is_outdated_disk(id);
                BackendFacts {
                    has_every_change,
                    is_being_checked: being_checked.contains(id),
                    missing_files: coverage.files(|holders| !holders.has_trusted(id)),
                    omitted_files: coverage.files(|holders| {
                        !holders.has_trusted(id)
                            && !self.whole_points.is_awaited(&locations, id, holders)
                    }),
                    ..self.base_backend_facts(backend, &locations)
                }
            });

        // A follower learns of a file before it learns of its replicas.
        let is_pending = |holders: &Holders| following.is_some() && holders.copies.is_empty();
        let is_on_unplugged_disk = |holders: &Holders| {
            holders.copies.iter().any(|copy| self.registry.is_unplugged(&copy.id))
        };
        let is_protecting = |id: &BackendId| {
            locations.get(id).is_some_and(|location| protects(location, &locations))
        };
        let is_protected = |holders: &Holders| {
            holders.copies.iter().any(|copy| copy.trusted && is_protecting(&copy.id))
        };
        let policies = self.replicator.policies();
        let volume_policy = policies.base();
        // A volume that keeps no file on a backend is unprotected, not unpinned.
        let is_unpinned = |holders: &Holders| {
            locations.keeps_only_local_copy(&policies.of(&holders.policies))
                && !locations.keeps_only_local_copy(&volume_policy)
        };
        let is_on_machine = |holders: &Holders| {
            locations.lacks_off_machine_copy(holders, &policies.of(&holders.policies))
        };
        let unreplayed = match following {
            Some(_) => Ok(0),
            None => self.namespace.chains.unreplayed_chains().map(|chains| chains.len() as u64),
        };

        SafetyFacts {
            backends: backends.collect(),
            metadata_damage: self.namespace.engine().damage(),
            has_content: stats.files > 0 || stats.directories > 1,
            total_files: stats.files.max(coverage.files(|_| true)),
            includes_snapshot_files: coverage.files(|_| true) > stats.files,
            unreadable_files: coverage
                .files(|holders| !is_pending(holders) && is_unreadable(holders, &locations))
                + self.vfs.files_awaiting_patches().len() as u64,
            lost_files: coverage.files(|holders| {
                is_unreadable(holders, &locations) && !is_on_unplugged_disk(holders)
            }),
            damaged_files: (self.vfs.held_files().len()
                + self.vfs.staging_repair().damaged_files().len())
                as u64,
            local_only_files: coverage
                .files(|holders| !is_protected(holders) && !is_unpinned(holders)),
            unpinned_files: coverage
                .files(|holders| !is_protected(holders) && is_unpinned(holders)),
            on_machine_files: coverage.files(is_on_machine),
            on_machine_bytes: coverage.bytes(is_on_machine),
            has_off_machine_destination: locations.has_off_machine_destination(&volume_policy),
            overdue_files: uncommitted.overdue,
            journal_error: unreplayed.as_ref().err().map(ToString::to_string),
            unreplayed_files: unreplayed.unwrap_or(0),
            has_local_syncs: metadata.local_syncs
                || uncommitted.acknowledged
                || self.has_stranded_bytes()
                || self.has_pending_ignore_walk(),
            withheld: self.registry.specs().iter().filter_map(Withheld::of).collect(),
            has_unplugged_disk: !locations.unplugged.is_empty(),
            is_block_check_pending: BlockCheck::is_pending(&self.namespace).unwrap_or(true),
            conflicts: self.checkpointer.conflicts().len() as u64,
            fence_reason: self.registry.fence_reason(),
            is_standby: self.vfs.is_frozen(),
            leader_problem: self.registry.peers().and_then(|peers| peers.leader_problem()),
            backend_with_newer_changes: metadata.ahead.first().cloned(),
            unchecked_backend: metadata.unchecked.first().or(being_checked.first()).cloned(),
            following,
        }
    }

    /// Returns the facts about a backend that do not depend on the files. `has_every_change`,
    /// `is_being_checked` and `missing_files` get their worst values, which the caller replaces.
    fn base_backend_facts(&self, backend: &Candidate, locations: &Locations) -> BackendFacts {
        let id = &backend.id;
        let check = CheckRecord::load(&self.namespace, id);
        let check = check.unwrap_or_else(|error| CheckRecord::unreadable(&error));

        // Without a leader, nothing updates the records of a voter that was wiped or is behind.
        let set = self.registry.voting.newest_set().unwrap_or_default();
        let voter = set.voters.iter().find(|(_, voter)| *voter == id).map(|(store, _)| store);
        let markers = self.registry.markers();
        let is_wiped = match (voter, markers.get(id)) {
            (Some(voter), Some(marker)) => voter != marker,
            _ => false,
        };

        // If a backend does not get every file, its last complete restore point lasts only until
        // the next garbage collection.
        let gets_every_file = locations.gets_every_file(id, &self.replicator.policies().base());

        BackendFacts {
            id: id.clone(),
            is_remote: is_remote(backend, locations),
            is_off_machine: locations
                .number(id)
                .is_some_and(|index| locations.is_off_machine(index)),
            is_past_grace_period: backend.given_up,
            is_unplugged: self.registry.is_unplugged(id),
            has_every_change: false,
            lacks_first_checkpoint: self.checkpointer.lacks_first_checkpoint(id),
            is_being_checked: true,
            is_wiped,
            is_out_of_sync: voter.is_some_and(|store| !set.members.contains(store)),
            missing_files: u64::MAX,
            omitted_files: 0,
            recovery_checked: check.passed,
            recovery_problem: check.problem,
            last_complete_restore_point: if gets_every_file {
                self.last_complete_restore_point(id)
            } else {
                None
            },
        }
    }

    fn last_complete_restore_point(&self, id: &BackendId) -> Option<Timestamp> {
        match self.whole_points.restorable_from(id) {
            Ok(point) => point.map(|point| point.created),
            Err(error) => {
                tracing::error!(%error, backend = %id, "cannot find the last whole state");
                None
            }
        }
    }

    /// Reads the locations together with the backends that are being checked.
    fn check_status(&self) -> CheckStatus {
        let backends = self.registry.backend_table().read();
        let locations = backends.locations();
        let mut being_checked = backends.returned();
        drop(backends);

        let records = self.namespace.backend_records().unwrap_or_else(|error| {
            tracing::error!(%error, "cannot read the records of the backends");
            Vec::new()
        });
        // If `trusted_since` is later in memory than in the metadata, damage has been found and is
        // not recorded yet.
        for backend in &locations.all {
            let record = records.iter().find(|(id, _)| *id == backend.id);
            let recorded = record.map(|(_, record)| record.trusted_since).unwrap_or_default();
            if backend.trusted_since > recorded {
                being_checked.push(backend.id.clone());
            }
        }
        CheckStatus { locations, being_checked }
    }

    /// Returns whether `id` is an unplugged disk that lacks any change, synced or not. An attached
    /// backend may lack unsynced changes for a while, but an unplugged one will not receive them.
    fn is_outdated_disk(&self, id: &BackendId) -> bool {
        let has_every_change = || {
            self.checkpointer.has_every_change(id).unwrap_or_else(|error| {
                tracing::error!(%error, "cannot check the metadata for changes");
                false
            })
        };
        self.registry.is_unplugged(id) && (self.vfs.uncommitted().files > 0 || !has_every_change())
    }

    /// Returns when the object locks expire on each reachable backend that has them.
    fn locks(&self) -> Vec<LockExpiry> {
        let backends = self.registry.reachable().into_iter();
        backends
            .filter_map(|(id, backend)| {
                Some(LockExpiry::new(id.to_string(), backend.object_service()?.locked_until()?))
            })
            .collect()
    }

    /// Returns whether files may have left an ignored directory, and are not queued yet.
    fn has_pending_ignore_walk(&self) -> bool {
        self.namespace.ignored.pending_walks().map_or(true, |walks| !walks.is_empty())
    }

    /// Returns whether a crash has left written data that this mount could not return to its file.
    /// Assumes so if that cannot be determined.
    fn has_stranded_bytes(&self) -> bool {
        self.vfs.has_stranded_bytes().unwrap_or_else(|error| {
            tracing::error!(%error, "cannot read the staged files");
            true
        })
    }
}

/// Returns a note on the files that have no backend copy because they are unpinned.
fn unpinned_note(facts: &SafetyFacts) -> Option<String> {
    (facts.unpinned_files > 0).then(|| {
        format!(
            "{} unpinned, and would be lost with this disk; {} protects a path again",
            counted(facts.unpinned_files, "file is", "files are"),
            Suggestion::cairn("policy set").arg("").words("PATH")
        )
    })
}

/// Returns the position and lag of a follower.
pub fn following(follower: &Follower) -> Following {
    let progress = follower.progress();
    let lag_ms = progress.current_at.map(|time| time.elapsed().as_millis() as u64);
    Following { sequence: progress.sequence(), lag_ms, problem: progress.problem }
}

/// Returns whether a backend holds replicas on a different device than the volume folder.
fn is_remote(backend: &Candidate, locations: &Locations) -> bool {
    let local = locations.get(&BackendId::local());
    // The first failure domain is the device.
    backend.holds_copies() && local.is_some_and(|local| local.domains[0] != backend.domains[0])
}

/// Returns whether a backend's copies would survive the loss of the volume's disk, and still count.
fn protects(backend: &Candidate, locations: &Locations) -> bool {
    is_remote(backend, locations) && !backend.given_up
}

/// Returns whether the files with these holders have no good copy in a readable location.
fn is_unreadable(holders: &Holders, locations: &Locations) -> bool {
    if holders.copies.is_empty() {
        // A cache holds new files without a replica record.
        return holders.all_bad || !locations.is_local_cache();
    }
    !holders
        .copies
        .iter()
        .any(|copy| locations.get(&copy.id).is_some_and(|location| location.readable))
}

/// Returns the backends that share a disk with the volume folder.
pub fn same_disk_backends(locations: &Locations) -> impl Iterator<Item = &Candidate> {
    locations.all.iter().filter(|location| {
        !location.id.is_local() && location.durable && !is_remote(location, locations)
    })
}

/// Returns a warning for each backend that shares a disk with the volume folder.
pub(crate) fn same_disk_warnings(locations: &Locations) -> Vec<String> {
    let warn = |backend: &Candidate| {
        format!(
            "backend \"{}\" is on the same disk as the volume folder, so it does not protect \
             against the loss of that disk",
            backend.id
        )
    };
    same_disk_backends(locations).map(warn).collect()
}

/// Returns a warning if other users can enter the volume folder. Its mode, 0700 at creation, is the
/// only protection of the data in it.
pub fn open_folder_warning(dir: &Path) -> Option<String> {
    let is_open = std::fs::metadata(dir)
        .is_ok_and(|meta| meta.permissions().mode() & GROUP_AND_OTHER_SEARCH != 0);
    is_open.then(|| {
        format!(
            "other users can enter the volume folder and read every file's content there; run {}",
            Suggestion::program("chmod 700").path(dir)
        )
    })
}

/// Describes the other side of a conflict for the status.
pub fn summary(conflict: &Conflict) -> ConflictSummary {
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
