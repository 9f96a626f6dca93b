//! `cairn simulate-loss`: reports the effect of losing one or more backends.
//!
//! The simulation changes nothing. It counts the files that would be lost or would fall below their
//! policy, and estimates the time and the price of restoring their copies. The work is done per
//! pin, and a [`Harm`] says how badly a pin is affected.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::time::Duration;

use cairnfs_backends::Micros;
use cairnfs_base::types::error::{Result, busy};
use cairnfs_base::types::{BackendId, Cid, Ino};
use cairnfs_metadata::ContentRecord;
use cairnfs_replication::loss::{Harm, Healed, Loss, Pace, Tally};
use cairnfs_replication::{Evacuation, Policy};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::known_backend;
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::backend::heal::{
    AffectedPath, BackendHealEstimate, HealCost, HealEstimate, LossReport, LossTally,
    PlacementRejection, SimulateLoss,
};

use crate::files::tree::each_file_of_all;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<SimulateLoss>()];

/// Number of pins read per page.
const PINS_PER_PAGE: usize = 1024;
/// Maximum number of paths in the report.
const MAX_LISTED_PATHS: usize = 20;
/// Maximum number of reasons given for copies that no backend would accept.
const MAX_LISTED_REJECTIONS: usize = 16;
/// Maximum number of files that are searched for the paths in the report.
const MAX_SEARCHED_FILES: u64 = 2_000_000;

impl Operation for SimulateLoss {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<LossReport> {
        let mut lost_locations: Vec<BackendId> = Vec::new();
        for id in &self.ids {
            // The local store is not a backend, but its loss can be simulated too.
            let local = BackendId::local();
            let location = if id == local.as_str() { local } else { known_backend(volume, id)? };
            lost_locations.push(location);
        }
        lost_locations.sort();
        lost_locations.dedup();

        let machine = volume.replicator.machine();
        let locations = machine.locations();
        let mut loss = Loss::new(&lost_locations, &machine.moment(&locations));
        let mut files = FileCounts::default();
        let mut after = None;
        let total = volume.namespace.stats().pins;
        loop {
            let page = volume.namespace.contents_page(after.as_ref(), PINS_PER_PAGE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            for (root, record) in page.iter().filter(|(_, record)| record.is_pin()) {
                files.add(&mut loss, root, record, &machine.policy_of(record));
            }

            progress(ProgressReport {
                what: "files checked".into(),
                done: loss.contents,
                total: Some(total),
            });
            if volume.shutdown.is_triggered() {
                return Err(busy("the volume is being unmounted"));
            }
        }

        let affected = loss.affected().map(|(harm, root)| (*root, harm)).collect();
        let search = find_affected_files(volume, &affected)?;
        // Earlier versions of files, which restore points keep, are counted separately.
        let versions = Evacuation::new(&volume.replicator).only_at(&lost_locations)?;
        let loses_local = lost_locations.iter().any(BackendId::is_local);
        Ok(LossReport {
            lost_ignored_files: if loses_local {
                volume.namespace.stats().ignored_files
            } else {
                0
            },
            lost_versions: versions.versions,
            lost_version_bytes: versions.bytes,
            ..build_report(volume, &lost_locations, &loss, &files, &search)
        })
    }
}

fn harm_name(harm: Harm) -> &'static str {
    match harm {
        Harm::Lost => "lost",
        Harm::Uncertain => "uncertain",
        Harm::BelowMin => "below_min",
        Harm::BelowTarget => "below_target",
    }
}

/// A file that the loss would affect.
pub(super) struct AffectedFile {
    pub harm: Harm,
    pub path: String,
}

/// The result of a search for the files of affected pins.
pub(super) struct FileSearch {
    /// At most [`MAX_LISTED_PATHS`] files, the worst affected first.
    pub files: Vec<AffectedFile>,
    /// False if the search stopped at [`MAX_SEARCHED_FILES`].
    pub is_complete: bool,
}

/// An affected inode. The order puts the worst harm first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AffectedInode {
    harm: Harm,
    ino: Ino,
}

/// Searches the namespace for the files whose content is in `harm_by_root`.
pub(super) fn find_affected_files(
    volume: &Volume,
    harm_by_root: &HashMap<Cid, Harm>,
) -> Result<FileSearch> {
    let Some(worst) = harm_by_root.values().min().copied() else {
        return Ok(FileSearch { files: Vec::new(), is_complete: true });
    };
    let worst_pins =
        harm_by_root.values().filter(|harm| **harm == worst).count().min(MAX_LISTED_PATHS);
    let mut found: Vec<AffectedInode> = Vec::new();
    let mut searched: u64 = 0;
    each_file_of_all(volume, &mut |ino, root| {
        searched += 1;
        if let Some(harm) = harm_by_root.get(&root)
            && (found.len() < MAX_LISTED_PATHS || *harm == worst)
        {
            found.push(AffectedInode { harm: *harm, ino });
            found.sort_unstable();
            found.truncate(MAX_LISTED_PATHS);
        }

        // Stop once the list is full, and either has only files with the worst harm, or as many of
        // them as there are such pins.
        let worst_found = found.iter().filter(|inode| inode.harm == worst).count();
        let has_enough = worst_found >= MAX_LISTED_PATHS
            || (worst_found >= worst_pins && found.len() >= MAX_LISTED_PATHS);
        let is_at_limit = searched >= MAX_SEARCHED_FILES;
        Ok(if has_enough || is_at_limit {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        })
    })?;

    let mut files = Vec::new();
    for AffectedInode { harm, ino } in found {
        // The file may have been removed concurrently.
        if let Ok(Some(path)) = volume.namespace.path_of(ino) {
            files.push(AffectedFile { harm, path: String::from_utf8_lossy(&path).into_owned() });
        }
    }
    Ok(FileSearch { files, is_complete: searched < MAX_SEARCHED_FILES })
}

/// The number of files in each tally of a [`Loss`]. The `Loss` itself counts pins, and so counts
/// identical files only once.
#[derive(Default)]
struct FileCounts {
    lost: u64,
    uncertain: u64,
    /// Files that had no good replica even before the simulated loss.
    lost_before: u64,
    below_min: u64,
    below_target: u64,
}

impl FileCounts {
    /// Adds a pin to `loss`, and its files to the count of each tally that it entered.
    fn add(&mut self, loss: &mut Loss, root: &Cid, record: &ContentRecord, policy: &Policy) {
        let Loss { lost, uncertain, lost_before, below_min, below_target, .. } = *loss;
        loss.add(root, record, policy);

        let files_entering = |before: Tally, after: Tally| {
            debug_assert!(after.contents >= before.contents, "a tally of pins shrank");
            (after.contents - before.contents) * record.refs
        };
        self.lost += files_entering(lost, loss.lost);
        self.uncertain += files_entering(uncertain, loss.uncertain);
        self.lost_before += files_entering(lost_before, loss.lost_before);
        self.below_min += files_entering(below_min, loss.below_min);
        self.below_target += files_entering(below_target, loss.below_target);
    }
}

fn report_tally(tally: &Tally, files: u64) -> LossTally {
    LossTally { contents: tally.contents, files, bytes: tally.bytes }
}

fn format_cost(micros: u64) -> String {
    Micros(micros).to_string()
}

/// Estimates the uploads that would restore the lost copies, and their duration.
fn estimate_heal(volume: &Volume, loss: &Loss) -> HealEstimate {
    let pace = |id: &BackendId| {
        // The rate of the backend's upload queue is 0 until it has been measured.
        let (_tasks, _bytes, rate) = volume.replicator.machine().queues().lock().backlog_of(id);
        Pace {
            measured: (rate > 0.0).then_some(rate),
            limit: loss.location(id).and_then(|location| location.settings.bandwidth),
        }
    };
    let duration = |(id, healed): (&BackendId, &Healed)| Loss::takes(healed, pace(id));
    let times: Vec<Option<Duration>> = loss.healed.iter().map(duration).collect();
    // The backends receive in parallel, so the slowest decides. One unknown time makes it unknown.
    let total_time = times
        .iter()
        .copied()
        .try_fold(Duration::ZERO, |longest, time| time.map(|time| longest.max(time)));

    let not_measured: Vec<BackendId> = loss
        .healed
        .keys()
        .zip(&times)
        .filter(|(_, time)| time.is_none())
        .map(|(id, _)| id.clone())
        .collect();

    let backends = loss
        .healed
        .iter()
        .zip(&times)
        .map(|((id, healed), time)| BackendHealEstimate {
            id: id.clone(),
            copies: healed.copies,
            bytes: healed.bytes,
            seconds: time.map(|time| time.as_secs()),
            bytes_per_second: pace(id).measured.map(f64::round),
            limit: pace(id).limit,
        })
        .collect();

    let copies: u64 = loss.healed.values().map(|healed| healed.copies).sum();
    let bytes: u64 = loss.healed.values().map(|healed| healed.bytes).sum();
    let unplaced_because = loss
        .passed_over
        .iter()
        .take(MAX_LISTED_REJECTIONS)
        .map(|((id, reason), times)| PlacementRejection {
            id: id.clone(),
            reason: (*reason).to_owned(),
            times: *times,
        })
        .collect();

    HealEstimate {
        copies,
        bytes,
        backends,
        seconds: total_time.map(|time| time.as_secs()),
        not_measured,
        unplaced_copies: loss.unplaced.copies,
        unplaced_bytes: loss.unplaced.bytes,
        unplaced_because,
    }
}

/// Builds the report for the loss of `lost_locations`. The caller fills in the lost versions.
fn build_report(
    volume: &Volume,
    lost_locations: &[BackendId],
    loss: &Loss,
    files: &FileCounts,
    search: &FileSearch,
) -> LossReport {
    let heal = estimate_heal(volume, loss);
    let (one_time_cost, monthly_cost) = loss.cost();
    let paths = search
        .files
        .iter()
        .map(|file| AffectedPath { harm: harm_name(file.harm).to_owned(), path: file.path.clone() })
        .collect();

    LossReport {
        gone: lost_locations.to_vec(),
        places_left: loss.left(),
        contents: loss.contents,
        lost: report_tally(&loss.lost, files.lost),
        uncertain: report_tally(&loss.uncertain, files.uncertain),
        lost_before: report_tally(&loss.lost_before, files.lost_before),
        below_min: report_tally(&loss.below_min, files.below_min),
        below_target: report_tally(&loss.below_target, files.below_target),
        lost_versions: 0,
        lost_version_bytes: 0,
        lost_ignored_files: 0,
        heal,
        cost: HealCost { once: format_cost(one_time_cost), per_month: format_cost(monthly_cost) },
        paths,
        paths_of_all_files: search.is_complete,
    }
}
