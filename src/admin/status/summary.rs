//! Derives the volume's state, the summary that explains it, and the next step.
//!
//! A *finding* is one problem with its remedy. The state follows from the most serious finding, and
//! so do the summary and the next step, so they cannot contradict each other. None of them names a
//! file, because tokens that are bound to a user can read them.
//!
//! The counters count pins, not files. Copies count as separate only if they are in different
//! failure domains.

use std::path::Path;
use std::sync::Arc;

use cairnfs_backends::{Removable, Withheld};
use cairnfs_base::types::{BackendId, ByteSize, Ino, Suggestion, counted};
use cairnfs_metadata::{MetadataError, Stats};
use cairnfs_replication::machine::{BackendAccess, DomainSet, Locations};
use cairnfs_replication::{BackendState, BackendStatus, Policy, cause_and_hint};
use cairnfs_volume::Volume;
use cairnfs_volume::backend::unplugged;
use cairnfs_volume::mountpoint::hidden::HiddenFiles;
use cairnfs_volume::protocol::operations::status::report::{ADD_BACKEND, VolumeState};
use cairnfs_volume::protocol::operations::status::safety::{Condition, ConditionKind, Safety};
use cairnfs_volume::safety::{Assessor, same_disk_backends};

use super::healthy::HealthySummary;
use crate::backend::migration::replacement_advice;
use crate::policy::preview::is_limited_by_exclusion;

/// Number of queued files that are examined to find the cause of a blocked queue.
const QUEUE_SAMPLE: usize = 64;
/// The summary of a healthy follower: a mount that only reads the changes of another, the writer.
const FOLLOWER_SUMMARY: &str =
    "This mount follows the writer, whose status covers the copies of the files.";

/// The volume's state with its explanation.
pub struct Verdict {
    pub state: VolumeState,
    pub summary: String,
    /// `None` if the state is `ok`.
    pub next_step: Option<String>,
    /// The cause is a removable disk that is unplugged, and not overdue.
    pub awaits_disk: bool,
}

/// A problem and its remedy, each as complete sentences.
struct Finding {
    problem: String,
    remedy: String,
    /// Plugging in a removable disk solves the problem.
    awaits_disk: bool,
}

impl Finding {
    fn new(problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { problem: problem.into(), remedy: remedy.into(), awaits_disk: false }
    }

    /// Puts the sentence `effect` in front of the problem, which then explains it.
    fn with_effect(self, effect: &str) -> Self {
        Self { problem: format!("{effect} {}", self.problem), ..self }
    }

    fn into_verdict(self, state: VolumeState) -> Verdict {
        let Self { problem, remedy, awaits_disk } = self;
        Verdict { state, summary: problem, next_step: Some(remedy), awaits_disk }
    }
}

/// Returns the condition that names the files that only this machine has, if a disk is unplugged.
/// Those files matter more then than a count of missing copies.
fn local_only_while_unplugged(safety: &Safety) -> Option<&Condition> {
    if safety.unplugged.is_empty() {
        return None;
    }
    safety.conditions.iter().find(|condition| condition.kind == ConditionKind::LocalOnlyFiles)
}

/// A snapshot of the counters and backend states that determine the verdict.
pub struct Diagnosis<'a> {
    volume: &'a Volume,
    stats: &'a Stats,
    backends: &'a [BackendStatus],
    locations: Arc<Locations>,
    policy: Policy,
    mountpoint: Option<&'a Path>,
}

impl<'a> Diagnosis<'a> {
    pub fn new(volume: &'a Volume, stats: &'a Stats, backends: &'a [BackendStatus]) -> Self {
        let locations = volume.registry.backend_table().read().locations();
        Self {
            volume,
            stats,
            backends,
            locations,
            policy: volume.policy_in_effect(),
            mountpoint: None,
        }
    }

    /// Sets the mountpoint, for the advice to mount again.
    pub(crate) fn mounted_at(self, mountpoint: Option<&'a Path>) -> Self {
        Self { mountpoint, ..self }
    }

    /// Returns a command for this volume that takes no values.
    fn command(&self, words: &'static str) -> Suggestion {
        Suggestion::cairn(words).on(&self.volume.dir)
    }

    fn add_backend_advice(&self) -> String {
        let add = Suggestion::cairn(ADD_BACKEND).words("URL").on(&self.volume.dir);
        format!("Add a backend on another disk or machine with {add}")
    }

    fn wait_advice(&self) -> String {
        format!("Run {} to wait for replication.", self.command("sync"))
    }

    fn remount_advice(&self) -> String {
        let mountpoint = self.mountpoint.unwrap_or(Path::new("MOUNTPOINT"));
        let mount = Suggestion::cairn("mount").path(mountpoint).on(&self.volume.dir);
        if self.volume.is_served() {
            format!("Run {}, then {mount}", self.command("umount"))
        } else {
            format!("Run {mount}")
        }
    }

    /// Returns the command that changes the number of copies of the policy in effect.
    fn set_copies_command(&self, min: u8, target: u8) -> Suggestion {
        let max = self.policy.max.max(target);
        let command = Suggestion::cairn("policy set");
        let root_has_rule =
            self.volume.namespace.inode(Ino::ROOT).is_ok_and(|root| !root.policy.is_empty());
        let command = if root_has_rule {
            // A rule on the root would override a change of the volume's own policy.
            command.arg(Policy { min, target, max, ..self.policy.clone() }).words("/")
        } else if max > self.policy.max {
            command.arg(format!("min={min},target={target},max={max}"))
        } else {
            command.arg(format!("min={min},target={target}"))
        };
        command.on(&self.volume.dir)
    }

    /// Returns the verdict for the most serious finding. Reads only counters and a few queue rows.
    pub fn verdict(&self, safety: &Safety, cache_over_budget: Option<&str>) -> Verdict {
        // A follower neither makes copies nor knows which are being made.
        let is_writer = safety.following.is_none();
        let [below_min, below_target, ..] =
            if is_writer { self.stats.pins_by_state } else { [0; 4] };

        // The findings, from the most serious to the least.
        if let Some(verdict) = self.condition_verdict(safety, ConditionKind::needs_operator) {
            return verdict;
        }
        if below_min > 0 {
            let finding = self.shortage(safety, below_min, "minimum", self.policy.min);
            return finding.into_verdict(VolumeState::AtRisk);
        }
        if let Some(verdict) =
            self.condition_verdict(safety, |kind| kind.state() == VolumeState::AtRisk)
        {
            return verdict;
        }
        if below_target > 0 {
            let finding = self.shortage(safety, below_target, "target", self.policy.target);
            return finding.into_verdict(VolumeState::Degraded);
        }
        if let Some(finding) = self.outage().or_else(|| self.backend_problem()) {
            return finding.into_verdict(VolumeState::Degraded);
        }
        if let Some(verdict) = self.condition_verdict(safety, |_| true) {
            return verdict;
        }

        let minor_finding = self
            .suspect_copies()
            .or_else(|| self.failed_replication())
            .or_else(|| self.shared_disks())
            .or_else(|| cache_over_budget.map(|reason| self.blocked_eviction(reason)))
            .or_else(|| self.hidden_files());
        if let Some(finding) = minor_finding {
            return finding.into_verdict(VolumeState::Degraded);
        }

        let mut sentences = vec![if is_writer {
            self.healthy_summary().sentence()
        } else {
            FOLLOWER_SUMMARY.to_owned()
        }];
        sentences.extend(safety.unplugged.iter().map(|disk| disk.detail.clone()));
        let summary = sentences.join(" ");
        Verdict { state: VolumeState::Ok, summary, next_step: None, awaits_disk: false }
    }

    /// Returns the verdict for the first condition of the safety assessment whose kind `matches`.
    fn condition_verdict(
        &self,
        safety: &Safety,
        matches: fn(ConditionKind) -> bool,
    ) -> Option<Verdict> {
        let condition = safety.conditions.iter().find(|condition| matches(condition.kind))?;
        // The condition still decides the state, even if another one explains it better.
        let condition_to_explain = match local_only_while_unplugged(safety) {
            Some(local_only) if condition.kind == ConditionKind::CheckpointNotReplicated => {
                local_only
            }
            _ => condition,
        };
        Some(self.explain(condition_to_explain).into_verdict(condition.kind.state()))
    }

    /// Reports that `pins` pins have fewer than `needed` copies, and explains why. `limit` names
    /// that number in the text: the policy's "minimum" or its "target".
    fn shortage(&self, safety: &Safety, pins: u64, limit: &str, needed: u8) -> Finding {
        let cause = self.shortage_cause(&self.policy, needed.into());
        let effect = match local_only_while_unplugged(safety) {
            Some(condition) => condition.detail.clone(),
            None => {
                format!("{} fewer copies than the policy's {limit}.", self.files_have_phrase(pins))
            }
        };
        cause.with_effect(&effect)
    }

    /// Reports that the cache cannot shrink to its budget, for the given `reason`.
    fn blocked_eviction(&self, reason: &str) -> Finding {
        let remedy = format!(
            "Run {} so that cached data can be evicted, or mount with a larger --cache-size.",
            self.command("heal --wait")
        );
        Finding::new(format!("Eviction is blocked: {reason}."), remedy)
    }

    /// Returns the start of a sentence about the files of `pins` pins. Files with equal content
    /// share a pin, so the number is sometimes only a lower bound. If all pins are meant, the empty
    /// files are included.
    fn files_have_phrase(&self, pins: u64) -> String {
        let files = self.volume.namespace.holdings.coverage().files(|_| true);
        let count = |number| counted(number, "file has", "files have");
        if pins == self.stats.pins {
            count(self.stats.files.max(pins))
        } else if files <= self.stats.pins {
            count(pins)
        } else {
            format!("At least {}", count(pins))
        }
    }

    /// Explains why files have fewer than `needed` copies under `policy`.
    fn shortage_cause(&self, policy: &Policy, needed: usize) -> Finding {
        let known_cause = self
            .withheld_backend()
            .or_else(|| self.outage())
            .or_else(|| self.too_few_domains(policy, needed))
            .or_else(|| self.paused_queue())
            .or_else(|| self.backend_problem())
            .or_else(|| self.unplugged_disk())
            .or_else(|| self.failed_replication())
            .or_else(|| self.read_only_mount());
        if let Some(finding) = known_cause {
            return finding;
        }

        let [below_min, below_target, ..] = self.stats.pins_by_state;
        if self.stats.queued > 0 && self.volume.is_served() {
            let remedy = format!("Run {} to wait for them.", self.command("heal --wait"));
            Finding::new("Copies are being made.", remedy)
        } else if self.stats.queued > 0 {
            let remedy = format!("Mount the volume, or run {}.", self.command("heal --wait"));
            Finding::new("Copies are queued, but the volume is not mounted.", remedy)
        } else if below_min == 0 && below_target == 0 {
            Finding::new("A backend is still storing the latest metadata.", self.wait_advice())
        } else {
            let remedy = format!(
                "Find the files with {}, then run {} for the reason.",
                self.command("pin ls"),
                self.command("policy explain PATH")
            );
            Finding::new("No backend is left that their policy allows.", remedy)
        }
    }

    /// Returns the problem and the remedy for a condition of the safety assessment. If a more
    /// specific cause is known, such as an outage, its remedy is used.
    fn explain(&self, condition: &Condition) -> Finding {
        let with_remedy = |remedy: String| Finding::new(&*condition.detail, remedy);
        let with_cause = |cause: Finding| cause.with_effect(&condition.detail);
        match condition.kind {
            ConditionKind::MetadataDamaged => with_remedy(format!(
                "Unmount the volume, and run {}.",
                self.command("fsck --repair")
            )),
            ConditionKind::Fenced => with_remedy(format!(
                "{} to load the newer changes or see the conflict.",
                self.remount_advice()
            )),
            ConditionKind::Conflict => with_remedy(format!(
                "Compare the two sides with {}, then run {}. SIDE is mine or, once unmounted, theirs.",
                self.command("conflict show"),
                self.command("conflict resolve --keep SIDE")
            )),
            ConditionKind::UnreadableFiles => match self.outage().or_else(|| self.unplugged_disk())
            {
                Some(cause) => with_cause(cause),
                None if !self.volume.vfs.staging_repair().damaged_files().is_empty() => {
                    with_remedy(format!(
                        "List the files with {}, then overwrite, restore or remove them.",
                        self.command("fsck")
                    ))
                }
                None => with_remedy(format!(
                    "List the files with {}, then add a backend that held them or restore them \
                     from their source.",
                    self.command("pin ls --state below_min")
                )),
            },
            ConditionKind::Behind if self.volume.vfs.is_frozen() => {
                with_remedy(format!("See {}.", self.command("cluster status")))
            }
            ConditionKind::Behind if self.volume.follower.is_some() => with_remedy(format!(
                "Check the backends with {}, and the status of the writer.",
                self.command("doctor")
            )),
            ConditionKind::Behind => with_remedy(format!("{}.", self.remount_advice())),
            ConditionKind::BackendUnchecked => {
                with_remedy(format!("Run {} again in a few seconds.", self.command("status")))
            }
            ConditionKind::RecoveryCheckFailed => with_remedy(format!(
                "Fix the cause and run {}, or move the copies with {}.",
                self.command("heal"),
                self.command("backend replace ID URL")
            )),
            ConditionKind::PublicBackend => {
                self.withheld_backend().unwrap_or_else(|| with_remedy(self.wait_advice()))
            }
            ConditionKind::BackupDamaged
            | ConditionKind::ScheduleFailed
            | ConditionKind::ScheduleOverdue
            | ConditionKind::ScheduleDisabled => {
                with_remedy(format!("See {}.", self.command("schedule ls")))
            }
            ConditionKind::OpenCluster => with_remedy(format!("See {}.", self.command("doctor"))),
            ConditionKind::RecoveryUnverified => with_remedy(
                "Keep the volume mounted for writing until the check has finished.".to_owned(),
            ),
            ConditionKind::LocalOnlyFiles if self.has_no_other_disk() => {
                let remedy = format!("{}.", self.add_backend_advice());
                match self.same_disk_sentence() {
                    Some(problem) => with_cause(Finding::new(problem, remedy)),
                    None => with_remedy(remedy),
                }
            }
            ConditionKind::LocalOnlyFiles if self.policy.target < 2 && self.stats.queued == 0 => {
                with_remedy(format!("Keep a second copy with {}.", self.set_copies_command(2, 2)))
            }
            ConditionKind::NoOffMachineCopy if self.locations.defers_off_machine_copies() => {
                with_remedy(format!(
                    "Start the upload with {}.",
                    self.command("heal --off-machine")
                ))
            }
            ConditionKind::NoOffMachineCopy if self.stats.queued > 0 => {
                with_cause(self.shortage_cause(&self.policy, 0))
            }
            ConditionKind::CheckpointNotReplicated
            | ConditionKind::NoOffMachineCopy
            | ConditionKind::LocalOnlyFiles
            | ConditionKind::LocalSyncs
            | ConditionKind::OpenFilesOverdue => {
                let known_cause = self
                    .withheld_backend()
                    .or_else(|| self.outage())
                    .or_else(|| self.paused_queue())
                    .or_else(|| self.backend_problem())
                    .or_else(|| self.unplugged_disk())
                    .or_else(|| self.read_only_mount());
                match known_cause {
                    Some(cause) => with_cause(cause),
                    None => with_remedy(self.wait_advice()),
                }
            }
        }
    }

    /// Reports files whose copies are not independent, because their backends share a disk.
    fn shared_disks(&self) -> Option<Finding> {
        let shared =
            super::shared_disks::find(self.volume, &self.locations, self.policy.target.into())?;
        let files = counted(shared.files, "file has", "files have");
        let id = &shared.backend;
        let remedy = format!(
            "Move \"{id}\" to another disk with {}. If it is independent, say so with {}.",
            Suggestion::cairn("backend replace").arg(id).words("URL").on(&self.volume.dir),
            Suggestion::cairn("backend set")
                .arg(id)
                .arg(format!("domain={id}"))
                .on(&self.volume.dir)
        );

        let effect = format!("{files} fewer independent copies than the policy's target.");
        Some(Finding::new(shared.cause, remedy).with_effect(&effect))
    }

    /// Reports files in the mountpoint that the mount hides, unless the user has accepted that.
    fn hidden_files(&self) -> Option<Finding> {
        let hidden = HiddenFiles::of(&self.volume.dir).filter(|hidden| !hidden.accepted)?;
        Some(Finding::new(hidden.problem(), hidden.remedy(&self.volume.dir)))
    }

    /// Describes a removable disk that is unplugged. That is no problem in itself, but can be the
    /// cause of one.
    fn unplugged_disk(&self) -> Option<Finding> {
        let disks = unplugged::disks(&self.volume.registry, &self.volume.namespace);
        let disk = disks.into_iter().next()?;
        Some(Finding { awaits_disk: true, ..Finding::new(disk.detail, disk.remedy) })
    }

    /// Describes a backend that gets nothing new, because it would publish it.
    fn withheld_backend(&self) -> Option<Finding> {
        let backend = self.volume.registry.specs().iter().find_map(Withheld::of)?;
        let remedy = Withheld::remedy(backend.id.as_str(), Some(&self.volume.dir));
        Some(Finding::new(backend.problem(), as_sentence(&remedy)))
    }

    /// Describes an unreachable backend, unless it is only a removable disk that is unplugged.
    fn outage(&self) -> Option<Finding> {
        let is_down = |backend: &&BackendStatus| {
            backend.state == BackendState::Down && !self.volume.registry.is_unplugged(&backend.id)
        };
        let down_backends = || self.backends.iter().filter(is_down);
        // Describe a backend that holds copies in preference to an empty one.
        let backend = down_backends().max_by_key(|backend| {
            self.stats.backends.get(&backend.id).map_or(0, |(copies, _)| *copies)
        })?;
        let mut problem =
            Assessor::new(self.volume).describe_outage(|context| context.sentence(backend));
        let others = down_backends().count() as u64 - 1;
        if others > 0 {
            let others = counted(others, "other backend is", "other backends are");
            problem = format!("{problem} {others} unreachable too.");
        }

        let action = if Removable::of(&backend.url).is_some() { "Plug in" } else { "Reconnect" };
        Some(Finding::new(problem, self.recovery_advice(backend, action)))
    }

    /// Describes the first backend that is full or returns errors.
    fn backend_problem(&self) -> Option<Finding> {
        self.backends.iter().find_map(|backend| {
            let id = &backend.id;
            match backend.state {
                BackendState::Degraded => Some(Finding::new(
                    format!("Backend \"{id}\" is returning errors."),
                    self.recovery_advice(backend, "Repair"),
                )),
                BackendState::Full => Some(Finding::new(
                    format!("Backend \"{id}\" is full."),
                    self.free_space_advice(id),
                )),
                BackendState::Up | BackendState::ReadOnly | BackendState::Down => None,
            }
        })
    }

    fn free_space_advice(&self, id: &BackendId) -> String {
        let replace =
            Suggestion::cairn("backend replace").arg(id).words("URL").on(&self.volume.dir);
        format!(
            "Free space with {}, or move to a larger backend with {replace}.",
            self.command("gc --run")
        )
    }

    /// Finds a backend that is not full, but has less free space than a queued file needs.
    fn too_little_space(&self) -> Result<Option<Finding>, MetadataError> {
        let namespace = &self.volume.namespace;
        for (root, _) in namespace.queue_page(None, QUEUE_SAMPLE)? {
            let Some(record) = namespace.content(&root)? else { continue };
            for backend in &self.locations.all {
                let is_writable_backend = !backend.id.is_local() && backend.takes(0);
                if !is_writable_backend {
                    continue;
                }

                let id = &backend.id;
                if !backend.takes(record.stored_bytes())
                    && record.good_copies().all(|copy| copy.backend != *id)
                {
                    let size = ByteSize(record.stored_bytes());
                    let problem = format!("Backend \"{id}\" has no space for a file of {size}.");
                    return Ok(Some(Finding::new(problem, self.free_space_advice(id))));
                }
            }
        }

        Ok(None)
    }

    /// Reports that the volume is open read-only, and so uploads nothing.
    fn read_only_mount(&self) -> Option<Finding> {
        let Volume { registry, follower, .. } = self.volume;
        let is_standalone = follower.is_none() && registry.peers().is_none();
        let is_read_only = self.volume.is_served() && registry.access() == BackendAccess::Read;
        if !is_standalone || !is_read_only {
            return None;
        }

        Some(Finding::new(
            "The volume is open read-only, so it uploads nothing.",
            "Check the status of the writable mount. If there is none, mount this volume for \
             writing.",
        ))
    }

    /// Reports a pause of the queue or of a backend, if any files are queued.
    fn paused_queue(&self) -> Option<Finding> {
        if self.stats.queued == 0 {
            return None;
        }
        if self.volume.registry.backend_table().read().is_paused() {
            let remedy = format!("Run {}.", self.command("queue resume"));
            return Some(Finding::new("Replication is paused.", remedy));
        }

        let id = &self.backends.iter().find(|backend| backend.paused)?.id;
        Some(Finding::new(
            format!("Replication to backend \"{id}\" is paused."),
            format!(
                "Run {}.",
                Suggestion::cairn("queue resume --backend").arg(id).on(&self.volume.dir)
            ),
        ))
    }

    /// Reports that `policy` has fewer than `needed` failure domains to place copies in.
    fn too_few_domains(&self, policy: &Policy, needed: usize) -> Option<Finding> {
        let available = self.locations.configured(&DomainSet::default(), policy);
        if available >= needed {
            return None;
        }

        // A backend that rejects writes may only need new credentials.
        let rejects_writes = |backend: &&BackendStatus| backend.state == BackendState::ReadOnly;
        if let Some(backend) = self.backends.iter().find(rejects_writes) {
            let id = &backend.id;
            let remedy = if backend.read_only {
                let allow = Suggestion::cairn("backend read-only").arg(id).words("--off");
                format!("Allow writes with {}, or add a backend.", allow.on(&self.volume.dir))
            } else {
                self.recovery_advice(backend, "Allow writes to")
            };
            return Some(Finding::new(format!("Backend \"{id}\" is read-only."), remedy));
        }

        let domains = counted(available as u64, "failure domain", "failure domains");
        if is_limited_by_exclusion(&self.locations, policy) {
            return Some(Finding::new(
                format!("The policy's exclude= leaves {domains}, and it needs {needed}."),
                format!("{}, or exclude fewer backends.", self.add_backend_advice()),
            ));
        }

        let mut problem = format!(
            "No backend is left for more copies: the volume has {domains} and needs {needed}."
        );
        if let Some(same_disk) = self.same_disk_sentence() {
            problem = format!("{problem} {same_disk}");
        }

        let add_backend = self.add_backend_advice();
        let copies = u8::try_from(available).unwrap_or(u8::MAX);
        let lower_policy = self.set_copies_command(policy.min.min(copies), copies);
        let remedy = match copies {
            2.. => format!("{add_backend}, or accept {copies} copies with {lower_policy}."),
            // A single copy is suggested only if it survives the loss of this disk.
            1 if self.locations.is_local_cache() && !self.has_no_other_disk() => format!(
                "{add_backend}. The cache is not a copy, and grows until the policy is met; to \
                 keep only the backend's copy, run {lower_policy}."
            ),
            _ => format!("{add_backend}."),
        };
        Some(Finding::new(problem, remedy))
    }

    /// Returns whether every durable backend is on the same disk as the volume.
    fn has_no_other_disk(&self) -> bool {
        let backends =
            self.locations.all.iter().filter(|backend| !backend.id.is_local() && backend.durable);
        backends.count() == same_disk_backends(&self.locations).count()
    }

    fn same_disk_sentence(&self) -> Option<String> {
        let id = &same_disk_backends(&self.locations).next()?.id;
        Some(format!("Backend \"{id}\" is on the same disk as the volume."))
    }

    /// Reports the files whose replication has failed or is blocked.
    fn failed_replication(&self) -> Option<Finding> {
        if self.stats.failed == 0 {
            return None;
        }
        // An error in reading the queue is ignored here, because `queue ls` reports it.
        if let Ok(Some(finding)) = self.too_little_space() {
            return Some(finding);
        }
        if let Some(draining) = self.backends.iter().find(|backend| backend.draining)
            && let Some(cause) = self.too_few_domains(&self.policy, self.policy.target.into())
        {
            return Some(
                cause.with_effect(&format!("The drain of \"{}\" is blocked.", draining.id)),
            );
        }

        let files = counted(self.stats.failed, "file", "files");
        Some(Finding::new(
            format!("The replication of {files} is failing or blocked."),
            format!(
                "Fix the causes that {} shows, then run {}.",
                self.command("queue ls"),
                self.command("heal --wait")
            ),
        ))
    }

    /// Reports files with suspect replicas. Replicas stop counting as soon as their backend is
    /// distrusted, but the counters of pins by state reflect that only slightly later.
    fn suspect_copies(&self) -> Option<Finding> {
        let target = usize::from(self.policy.target);
        let files = self.volume.namespace.holdings.coverage().files(|holders| {
            let trusted = holders.copies.iter().filter(|copy| copy.trusted).count();
            trusted < target.min(holders.copies.len())
        });
        if files == 0 {
            return None;
        }

        let files_have = counted(files, "file has", "files have");
        let problem = format!("{files_have} copies that must be verified again.");
        Some(Finding::new(problem, format!("Run {}.", self.command("heal --wait"))))
    }

    /// Collects the counts that describe a volume without findings.
    fn healthy_summary(&self) -> HealthySummary {
        let mut domains = DomainSet::default();
        for (number, location) in self.locations.all.iter().enumerate() {
            let verified = self.stats.trusted.get(&location.id).map_or(0, |(count, _)| *count);
            let counts_as_copy =
                location.holds_copies() && !location.given_up && !location.draining;
            if counts_as_copy && verified == self.stats.pins {
                domains.insert(self.locations.domain(number, self.policy.distinct));
            }
        }

        HealthySummary {
            files: self.stats.files,
            has_ignored_files: self.stats.ignored_files > 0,
            unverified: self.stats.unverified,
            target: self.policy.target.into(),
            complete_domains: domains.len(),
            uncommitted_bytes: self.volume.vfs.uncommitted().bytes,
        }
    }

    /// Returns the remedy for a failing backend, which starts with `action`.
    fn recovery_advice(&self, backend: &BackendStatus, action: &str) -> String {
        let id = &backend.id;
        if let Some(advice) = replacement_advice(self.volume, id.as_str()) {
            return as_sentence(&advice);
        }

        let table = self.volume.registry.backend_table();
        let lacks_key = table.read().get(id).is_some_and(|member| member.health.lacks_key());
        if lacks_key {
            return format!(
                "This volume lacks a key of \"{id}\"; run {}.",
                self.command("key unlock")
            );
        }

        let cause = match backend.last_error.as_str() {
            "" => String::new(),
            error => format!(" ({})", cause_and_hint(error)),
        };
        if self.volume.follower.is_some() {
            let list = self.command("backend ls");
            return format!(
                "{action} \"{id}\"{cause}; {list} shows when this follower has noticed."
            );
        }

        if backend.state == BackendState::Down {
            let heal = self.command("heal");
            return format!(
                "{action} \"{id}\"{cause}, then wait for the next probe or run {heal}."
            );
        }

        let recover = Suggestion::cairn("backend recover").arg(id).on(&self.volume.dir);
        format!(
            "{action} \"{id}\"{cause}, then run {recover}, which downloads its copies to verify them."
        )
    }
}

/// Explains why `cairn sync` could not make the `needed` copies of `path`.
pub(crate) fn unsynced_message(
    volume: &Volume,
    path: &str,
    policy: &Policy,
    needed: usize,
) -> String {
    let stats = volume.namespace.stats();
    let backends = volume.registry.statuses();
    let Finding { problem, remedy, .. } =
        Diagnosis::new(volume, &stats, &backends).shortage_cause(policy, needed);
    let path = if path == "/" { "The volume" } else { path };
    format!(
        "{path} is saved on this disk, but durability level {} has not been reached. {problem} \
         {remedy}",
        policy.level.as_str()
    )
}

/// Capitalizes a clause and ends it with a period.
pub(super) fn as_sentence(clause: &str) -> String {
    let mut letters = clause.chars();
    let Some(first) = letters.next() else { return ".".to_owned() };
    format!("{}{}.", first.to_uppercase(), letters.as_str())
}
