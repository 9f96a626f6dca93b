//! Derives the volume's state and its one-sentence summary.

use crate::metadata::Stats;
use crate::protocol::operations::status::report::VolumeState;
use crate::protocol::operations::status::safety::{ConditionKind, Safety};
use crate::replication::{BackendState, BackendStatus};
use crate::types::{ByteSize, counted, grouped};
use crate::volume::Volume;

/// The counts behind the summary sentence.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct SummaryInputs {
    files: u64,
    below_min: u64,
    below_target: u64,
    /// Pins with a replica that its backend acknowledged but that has not been read back.
    unverified: u64,
    /// Target replica count of the volume's policy.
    target: usize,
    /// Failure domains that hold a verified replica of every pin.
    everywhere: usize,
    /// Bytes written but not yet committed.
    writing: u64,
}

impl SummaryInputs {
    fn sentence(self) -> String {
        if self.files == 0 {
            return "There are no files yet.".to_owned();
        }
        let all = match self.files {
            1 => "The only file has".to_owned(),
            files => format!("All {} files have", grouped(files)),
        };
        let sentence = if self.below_min > 0 {
            let few = counted(self.below_min, "pin has", "pins have");
            format!("{few} fewer copies than the policy's minimum")
        } else if self.below_target > 0 {
            let few = counted(self.below_target, "pin is waiting", "pins are waiting");
            format!("{all} the minimum number of copies; {few} for more")
        } else if self.everywhere >= self.target.max(1) {
            format!("{all} {}", counted(self.everywhere as u64, "verified copy", "verified copies"))
        } else if self.unverified > 0 {
            let few = counted(self.unverified, "pin has", "pins have");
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

/// Returns the state and a sentence about its most serious cause. Reads only counters.
pub(crate) fn verdict(
    volume: &Volume,
    stats: &Stats,
    safety: &Safety,
    backends: &[BackendStatus],
    cache_over_budget: Option<&str>,
) -> (VolumeState, String) {
    let [below_min, below_target, ..] = stats.pins_by_state;
    let condition = |matches: fn(ConditionKind) -> bool| {
        let found = safety.conditions.iter().find(|condition| matches(condition.kind));
        found.map(|condition| (condition.kind.state(), condition.detail.clone()))
    };
    let degraded = |sentence: String| (VolumeState::Degraded, sentence);
    let failed = || {
        let failed = counted(stats.failed, "file", "files");
        (stats.failed > 0).then(|| format!("The replication of {failed} is failing or blocked."))
    };
    let cache = || cache_over_budget.map(|why| format!("The cache is over its budget: {why}."));
    condition(ConditionKind::needs_operator)
        .or_else(|| (below_min > 0).then(|| (VolumeState::AtRisk, summary(volume, stats))))
        .or_else(|| condition(|kind| kind.state() == VolumeState::AtRisk))
        .or_else(|| (below_target > 0).then(|| degraded(summary(volume, stats))))
        .or_else(|| backends.iter().find_map(backend_problem).map(degraded))
        .or_else(|| condition(|_| true))
        .or_else(|| suspect_copies(volume).map(degraded))
        .or_else(|| failed().or_else(cache).map(degraded))
        .unwrap_or_else(|| (VolumeState::Ok, summary(volume, stats)))
}

/// Reports files with suspect replicas. Replicas stop counting as soon as a backend is distrusted,
/// but pins are replanned slightly later.
fn suspect_copies(volume: &Volume) -> Option<String> {
    let target = usize::from(volume.policy.read().target);
    let files = volume.namespace.coverage().files(|holders| {
        let trusted = holders.copies.iter().filter(|copy| copy.trusted).count();
        trusted < target.min(holders.copies.len())
    });
    let count = counted(files, "file has", "files have");
    (files > 0).then(|| format!("{count} copies that must be verified again."))
}

fn backend_problem(backend: &BackendStatus) -> Option<String> {
    let problem = match backend.state {
        BackendState::Up | BackendState::ReadOnly => return None,
        BackendState::Degraded => "is returning errors",
        BackendState::Down => "is unreachable",
        BackendState::Full => "is full",
    };
    Some(format!("Backend \"{}\" {problem}.", backend.id))
}

/// Describes the replica counts of the volume's files.
fn summary(volume: &Volume, stats: &Stats) -> String {
    let [below_min, below_target, ..] = stats.pins_by_state;
    let (target, distinct) = {
        let policy = volume.policy.read();
        (usize::from(policy.target), policy.distinct)
    };
    let locations = volume.registry.fleet().read().places();
    let mut domains = Vec::new();
    for (number, location) in locations.all.iter().enumerate() {
        let verified = stats.trusted.get(&location.id).map_or(0, |(verified, _)| *verified);
        let counts = location.holds_copies() && !location.given_up && !location.draining;
        if counts && verified == stats.pins {
            domains.push(locations.domain(number, distinct));
        }
    }
    domains.sort_unstable();
    domains.dedup();
    let facts = SummaryInputs {
        files: stats.files,
        below_min,
        below_target,
        unverified: stats.unverified,
        target,
        everywhere: domains.len(),
        writing: volume.vfs.uncommitted().bytes,
    };
    facts.sentence()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_reports_the_worst_condition() {
        let healthy =
            SummaryInputs { files: 41_203, target: 3, everywhere: 3, ..SummaryInputs::default() };
        let sentence = |change: &dyn Fn(&mut SummaryInputs)| {
            let mut facts = healthy;
            change(&mut facts);
            facts.sentence()
        };
        assert_eq!(sentence(&|_| ()), "All 41,203 files have 3 verified copies.");
        assert_eq!(sentence(&|f| f.files = 0), "There are no files yet.");
        let one = |f: &mut SummaryInputs| (f.files, f.everywhere, f.target) = (1, 1, 1);
        assert_eq!(sentence(&one), "The only file has 1 verified copy.");
        assert_eq!(
            sentence(&|f| f.everywhere = 1),
            "All 41,203 files have the copies that the policy requires, and all are verified."
        );
        assert_eq!(
            sentence(&|f| (f.everywhere, f.unverified) = (2, 7)),
            "All 41,203 files have the copies that the policy requires; \
             7 pins have unverified copies."
        );
        assert_eq!(
            sentence(&|f| f.below_target = 1),
            "All 41,203 files have the minimum number of copies; 1 pin is waiting for more."
        );
        assert_eq!(
            sentence(&|f| (f.below_min, f.below_target) = (12, 5)),
            "12 pins have fewer copies than the policy's minimum."
        );
        assert!(
            sentence(&|f| f.writing = 4096)
                .ends_with("copies. 4.0 KiB were just written and are not counted yet.")
        );
    }
}
