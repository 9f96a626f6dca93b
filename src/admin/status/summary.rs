//! Derives the volume's state, the summary that explains it, and the next step.
//!
//! The state follows from the most serious finding, and so do the summary and the next step, so
//! they cannot contradict each other. None of them names a file, because tokens that are bound to a
//! user can read them.

use std::sync::Arc;

use crate::metadata::Stats;
use crate::protocol::operations::status::report::VolumeState;
use crate::protocol::operations::status::safety::{Condition, ConditionKind, Safety};
use crate::replication::machine::{DomainSet, Places};
use crate::replication::{BackendState, BackendStatus, Policy, cause_and_hint};
use crate::types::{ByteSize, counted, grouped};
use crate::volume::Volume;
use crate::volume::safety::{Assessor, same_disk_backends};

const ADD_BACKEND: &str = "Add a backend on another disk or machine with `cairn backend add URL`";
const FOLLOWING: &str =
    "This mount follows the writer, whose status covers the copies of the files.";
const WAIT: &str = "Run `cairn sync` to wait for replication.";

/// The volume's state with its explanation.
pub(crate) struct Verdict {
    pub state: VolumeState,
    pub summary: String,
    /// `None` if the state is `ok`.
    pub next_step: Option<String>,
}

/// A problem and its remedy, each as complete sentences.
struct Finding {
    problem: String,
    remedy: String,
}

impl Finding {
    fn new(problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { problem: problem.into(), remedy: remedy.into() }
    }

    /// Puts `effect` before the problem, which is its cause.
    fn causing(self, effect: &str) -> Self {
        Self { problem: format!("{effect} {}", self.problem), ..self }
    }

    fn verdict(self, state: VolumeState) -> Verdict {
        Verdict { state, summary: self.problem, next_step: Some(self.remedy) }
    }
}

/// A snapshot of the counters and backend states that determine the verdict.
pub(crate) struct Diagnosis<'a> {
    volume: &'a Volume,
    stats: &'a Stats,
    backends: &'a [BackendStatus],
    places: Arc<Places>,
    policy: Policy,
}

impl<'a> Diagnosis<'a> {
    pub fn new(volume: &'a Volume, stats: &'a Stats, backends: &'a [BackendStatus]) -> Self {
        let places = volume.registry.fleet().read().places();
        Self { volume, stats, backends, places, policy: volume.policy_in_effect() }
    }

    /// Returns the verdict for the most serious finding. Reads only counters.
    pub fn verdict(&self, safety: &Safety, cache_over_budget: Option<&str>) -> Verdict {
        // A follower neither makes copies nor knows which are being made.
        let is_writer = safety.following.is_none();
        let [below_min, below_target, ..] =
            self.stats.pins_by_state.map(|n| n * u64::from(is_writer));
        let condition = |matches: fn(ConditionKind) -> bool| {
            let found = safety.conditions.iter().find(|condition| matches(condition.kind))?;
            Some(self.explain(found).verdict(found.kind.state()))
        };
        let degraded = |finding: Finding| finding.verdict(VolumeState::Degraded);
        let shortage = |pins: u64, limit: &str, needed: u8| {
            let effect =
                || format!("{} fewer copies than the policy's {limit}.", self.files_have(pins));
            (pins > 0).then(|| self.shortage_cause(&self.policy, needed.into()).causing(&effect()))
        };
        let cache = || {
            let problem = format!("The cache is over its budget: {}.", cache_over_budget?);
            let remedy = "Run `cairn sync` so that cached data can be evicted, or raise \
                          store.cache_bytes in cairn.toml.";
            Some(Finding::new(problem, remedy))
        };
        condition(ConditionKind::needs_operator)
            .or_else(|| {
                let finding = shortage(below_min, "minimum", self.policy.min)?;
                Some(finding.verdict(VolumeState::AtRisk))
            })
            .or_else(|| condition(|kind| kind.state() == VolumeState::AtRisk))
            .or_else(|| shortage(below_target, "target", self.policy.target).map(degraded))
            .or_else(|| self.outage().or_else(|| self.backend_problem()).map(degraded))
            .or_else(|| condition(|_| true))
            .or_else(|| self.suspect_copies().or_else(|| self.failures()).map(degraded))
            .or_else(|| self.shared_disks().or_else(cache).map(degraded))
            .unwrap_or_else(|| Verdict {
                state: VolumeState::Ok,
                summary: if is_writer { self.healthy().sentence() } else { FOLLOWING.to_owned() },
                next_step: None,
            })
    }

    /// Counts the files of `pins`. Files with equal content share a pin, so the number of pins is
    /// sometimes only a lower bound.
    fn files_have(&self, pins: u64) -> String {
        let files = self.volume.namespace.coverage().files(|_| true);
        let count = |number| counted(number, "file has", "files have");
        if files <= self.stats.pins {
            count(pins)
        } else if pins == self.stats.pins {
            count(files.min(self.stats.files).max(pins))
        } else {
            format!("At least {}", count(pins))
        }
    }

    /// Explains why files have fewer than `needed` copies under `policy`.
    fn shortage_cause(&self, policy: &Policy, needed: usize) -> Finding {
        let obstacle = self
            .outage()
            .or_else(|| self.too_few_domains(policy, needed))
            .or_else(|| self.pause())
            .or_else(|| self.backend_problem())
            .or_else(|| self.failures());
        obstacle.unwrap_or_else(|| {
            if self.stats.queued > 0 && self.volume.is_served() {
                Finding::new("Copies are being made.", WAIT)
            } else if self.stats.queued > 0 {
                let remedy = "Mount the volume, or run `cairn sync`.";
                Finding::new("Copies are queued, but the volume is not mounted.", remedy)
            } else if self.stats.pins_by_state[..2] == [0, 0] {
                Finding::new("A backend is still storing the latest metadata.", WAIT)
            } else {
                let remedy = "Find the files with `cairn pin ls`, then run `cairn policy explain \
                              PATH` for the reason.";
                Finding::new("No backend is left that their policy allows.", remedy)
            }
        })
    }

    fn explain(&self, condition: &Condition) -> Finding {
        let own = |remedy: &str| Finding::new(&*condition.detail, remedy);
        let cause = |finding: Option<Finding>| finding.map(|one| one.causing(&condition.detail));
        match condition.kind {
            ConditionKind::Fenced => own(
                "Run `cairn umount`, then mount again to load the newer changes or see the conflict.",
            ),
            ConditionKind::Conflict => own(
                "Compare the two sides with `cairn conflict show`, then run `cairn conflict resolve`.",
            ),
            ConditionKind::UnreadableFiles => cause(self.outage()).unwrap_or_else(|| {
                own("List the files with `cairn pin ls --state below_min`, then add a backend \
                     that held them or restore them from their source.")
            }),
            ConditionKind::Behind if self.volume.vfs.is_frozen() => {
                own("See `cairn cluster status`.")
            }
            ConditionKind::Behind if self.volume.follower.is_some() => {
                own("Check the backends with `cairn doctor`, and the writer with `cairn status`.")
            }
            ConditionKind::Behind => own("Unmount the volume and mount it again."),
            ConditionKind::BackendUnchecked => own("Run `cairn status` again in a few seconds."),
            ConditionKind::RecoveryCheckFailed => own(
                "Fix the cause and run `cairn heal`, or move the copies with `cairn backend replace \
                 ID URL`.",
            ),
            ConditionKind::RecoveryUnverified => {
                own("Keep the volume mounted for writing until the check has finished.")
            }
            ConditionKind::LocalOnlyFiles if self.has_no_other_disk() => {
                let finding =
                    self.same_disk().map(|cause| Finding::new(cause, format!("{ADD_BACKEND}.")));
                cause(finding).unwrap_or_else(|| own(&format!("{ADD_BACKEND}.")))
            }
            ConditionKind::LocalOnlyFiles if self.policy.target < 2 && self.stats.queued == 0 => {
                own("Keep a second copy with `cairn policy set min=2,target=2`.")
            }
            ConditionKind::CheckpointNotReplicated
            | ConditionKind::LocalOnlyFiles
            | ConditionKind::LocalSyncs
            | ConditionKind::OpenFilesOverdue => {
                let obstacle = self.outage().or_else(|| self.pause());
                cause(obstacle.or_else(|| self.backend_problem())).unwrap_or_else(|| own(WAIT))
            }
        }
    }

    fn shared_disks(&self) -> Option<Finding> {
        let shared =
            super::shared_disks::find(self.volume, &self.places, self.policy.target.into())?;
        let files = counted(shared.files, "file has", "files have");
        let remedy = "Move a backend to another disk with `cairn backend replace ID URL`. If it is \
                      independent, say so with `cairn backend set ID domain=NAME`.";
        let effect = format!("{files} fewer independent copies than the policy's target.");
        Some(Finding::new(shared.cause, remedy).causing(&effect))
    }

    fn outage(&self) -> Option<Finding> {
        let down = || self.backends.iter().filter(|one| one.state == BackendState::Down);
        // Describe a backend that holds copies in preference to an empty one.
        let backend = down()
            .max_by_key(|one| self.stats.backends.get(&one.id).map_or(0, |(copies, _)| *copies))?;
        let mut problem =
            Assessor::new(self.volume).describe_outage(|context| context.sentence(backend));
        if let others @ 1.. = down().count() as u64 - 1 {
            let others = counted(others, "other backend is", "other backends are");
            problem = format!("{problem} {others} unreachable too.");
        }
        Some(Finding::new(problem, recover(backend, "Reconnect")))
    }

    fn backend_problem(&self) -> Option<Finding> {
        self.backends.iter().find_map(|backend| {
            let id = &backend.id;
            match backend.state {
                BackendState::Degraded => Some(Finding::new(
                    format!("Backend \"{id}\" is returning errors."),
                    recover(backend, "Repair"),
                )),
                BackendState::Full => Some(Finding::new(
                    format!("Backend \"{id}\" is full."),
                    "Free space with `cairn gc --run`, or add a backend with `cairn backend add URL`.",
                )),
                BackendState::Up | BackendState::ReadOnly | BackendState::Down => None,
            }
        })
    }

    fn pause(&self) -> Option<Finding> {
        if self.stats.queued == 0 {
            return None;
        }
        if self.volume.registry.fleet().read().is_paused() {
            return Some(Finding::new("Replication is paused.", "Run `cairn queue resume`."));
        }
        let id = &self.backends.iter().find(|backend| backend.paused)?.id;
        Some(Finding::new(
            format!("Replication to backend \"{id}\" is paused."),
            format!("Run `cairn queue resume --backend {id}`."),
        ))
    }

    fn too_few_domains(&self, policy: &Policy, needed: usize) -> Option<Finding> {
        let available = self.places.configured(&DomainSet::default(), policy);
        if available >= needed {
            return None;
        }
        // A backend that rejects writes may only need new credentials.
        let rejects = |one: &&BackendStatus| one.state == BackendState::ReadOnly;
        if let Some(backend) = self.backends.iter().find(rejects) {
            let id = &backend.id;
            let remedy = if backend.read_only {
                format!("Allow writes with `cairn backend read-only {id} --off`, or add a backend.")
            } else {
                recover(backend, "Allow writes to")
            };
            return Some(Finding::new(format!("Backend \"{id}\" is read-only."), remedy));
        }
        let domains = counted(available as u64, "failure domain", "failure domains");
        let mut problem = format!(
            "No backend is left for more copies: the volume has {domains} and needs {needed}."
        );
        if let Some(same_disk) = self.same_disk() {
            problem = format!("{problem} {same_disk}");
        }
        // Never suggest a policy that keeps a single copy.
        let remedy = if available < 2 {
            format!("{ADD_BACKEND}.")
        } else {
            let min = usize::from(policy.min).min(available);
            format!(
                "{ADD_BACKEND}, or accept {available} copies with `cairn policy set \
                 min={min},target={available}`."
            )
        };
        Some(Finding::new(problem, remedy))
    }

    fn has_no_other_disk(&self) -> bool {
        let backends = self.places.all.iter().filter(|one| !one.id.is_local() && one.durable);
        backends.count() == same_disk_backends(&self.places).count()
    }

    fn same_disk(&self) -> Option<String> {
        let id = &same_disk_backends(&self.places).next()?.id;
        Some(format!("Backend \"{id}\" is on the same disk as the volume."))
    }

    fn failures(&self) -> Option<Finding> {
        let files = counted(self.stats.failed, "file", "files");
        (self.stats.failed > 0).then(|| {
            Finding::new(
                format!("The replication of {files} is failing or blocked."),
                "See the errors with `cairn queue ls`, then run `cairn heal`.",
            )
        })
    }

    /// Reports files with suspect replicas. Replicas stop counting as soon as a backend is
    /// distrusted, but pins are replanned slightly later.
    fn suspect_copies(&self) -> Option<Finding> {
        let target = usize::from(self.policy.target);
        let files = self.volume.namespace.coverage().files(|holders| {
            let trusted = holders.copies.iter().filter(|copy| copy.trusted).count();
            trusted < target.min(holders.copies.len())
        });
        let count = counted(files, "file has", "files have");
        let problem = format!("{count} copies that must be verified again.");
        (files > 0).then(|| Finding::new(problem, "Run `cairn heal --wait`."))
    }

    fn healthy(&self) -> HealthySummary {
        let mut domains = DomainSet::default();
        for (number, location) in self.places.all.iter().enumerate() {
            let verified = self.stats.trusted.get(&location.id).map_or(0, |(count, _)| *count);
            let counts = location.holds_copies() && !location.given_up && !location.draining;
            if counts && verified == self.stats.pins {
                domains.insert(self.places.domain(number, self.policy.distinct));
            }
        }
        HealthySummary {
            files: self.stats.files,
            unverified: self.stats.unverified,
            target: self.policy.target.into(),
            everywhere: domains.len(),
            writing: self.volume.vfs.uncommitted().bytes,
        }
    }
}

/// Returns the remedy for a failing backend, which starts with `action`.
fn recover(backend: &BackendStatus, action: &str) -> String {
    let id = &backend.id;
    if backend.last_error.contains("`cairn key unlock`") {
        return format!("This volume lacks a key of \"{id}\"; run `cairn key unlock`.");
    }
    let cause = match backend.last_error.as_str() {
        "" => String::new(),
        error => format!(" ({})", cause_and_hint(error)),
    };
    format!("{action} \"{id}\"{cause}, then run `cairn backend recover {id}`.")
}

/// Explains why `cairn sync` could not make the `needed` copies of the path `label`.
pub(crate) fn unsynced_message(
    volume: &Volume,
    label: &str,
    policy: &Policy,
    needed: usize,
) -> String {
    let (stats, backends) = (volume.namespace.stats(), volume.registry.statuses());
    let Finding { problem, remedy } =
        Diagnosis::new(volume, &stats, &backends).shortage_cause(policy, needed);
    let label = if label == "/" { "The volume" } else { label };
    format!(
        "{label} is saved on this disk, but durability level {} has not been reached. {problem} \
         {remedy}",
        policy.level.as_str()
    )
}

/// The counts behind the summary of a volume whose state is `ok`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct HealthySummary {
    files: u64,
    /// Pins with a replica that its backend acknowledged but that has not been read back.
    unverified: u64,
    /// Target replica count of the volume's policy.
    target: usize,
    /// Failure domains that hold a verified replica of every pin.
    everywhere: usize,
    /// Bytes written but not yet committed.
    writing: u64,
}

impl HealthySummary {
    fn sentence(self) -> String {
        if self.files == 0 {
            return "There are no files yet.".to_owned();
        }
        let all = match self.files {
            1 => "The only file has".to_owned(),
            files => format!("All {} files have", grouped(files)),
        };
        let sentence = if self.everywhere >= self.target.max(1) {
            format!("{all} {}", counted(self.everywhere as u64, "verified copy", "verified copies"))
        } else if self.unverified > 0 {
            let few = counted(self.unverified, "has", "have");
            format!("{all} the copies that the policy requires; {few} unverified copies")
        } else {
            format!("{all} the copies that the policy requires, and all are verified")
        };
        if self.writing == 0 {
            return sentence + ".";
        }
        format!("{sentence}. {} were just written and are not counted yet.", ByteSize(self.writing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_summary_counts_verified_copies() {
        let healthy =
            HealthySummary { files: 41_203, target: 3, everywhere: 3, ..HealthySummary::default() };
        let sentence = |change: &dyn Fn(&mut HealthySummary)| {
            let mut facts = healthy;
            change(&mut facts);
            facts.sentence()
        };
        assert_eq!(sentence(&|_| ()), "All 41,203 files have 3 verified copies.");
        assert_eq!(sentence(&|f| f.files = 0), "There are no files yet.");
        let one = |f: &mut HealthySummary| (f.files, f.everywhere, f.target) = (1, 1, 1);
        assert_eq!(sentence(&one), "The only file has 1 verified copy.");
        assert_eq!(
            sentence(&|f| f.everywhere = 1),
            "All 41,203 files have the copies that the policy requires, and all are verified."
        );
        assert_eq!(
            sentence(&|f| (f.everywhere, f.unverified) = (2, 7)),
            "All 41,203 files have the copies that the policy requires; 7 have unverified copies."
        );
        assert!(
            sentence(&|f| f.writing = 4096)
                .ends_with("copies. 4.0 KiB were just written and are not counted yet.")
        );
    }
}
