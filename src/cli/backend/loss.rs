//! `cairn simulate-loss`: reports the impact of losing one or more backends.
//!
//! The daemon computes the report and changes nothing. This module formats it: what would be lost,
//! which files would have too few copies, and what healing (creating replacement copies on the
//! remaining backends) would take.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::duration::format_duration;
use cairnfs_base::types::{BackendId, ByteSize, counted, grouped, printable};
use cairnfs_volume::protocol::operations::backend::heal::{
    self, HealEstimate, LossReport, LossTally,
};
use cairnfs_volume::protocol::operations::pins::BackendTotals;
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use clap::Args;

use super::command::volume_named_by;
use super::table::totals_lines;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::cli::pins::text::{copies, files};
use crate::cli::table::Table;

/// Runs `cairn simulate-loss`. The last of the backend arguments may name the volume instead.
pub(crate) fn simulate(args: SimulateLoss, output: &Output) -> Result<()> {
    let mut ids = args.backends;
    let mount = match ids.last() {
        Some(word) if names_volume(word, args.volume.as_ref(), output)? => ids.pop(),
        _ => None,
    };
    if ids.is_empty() {
        return Err(usage("name a backend before the mount: `cairn simulate-loss BACKEND MOUNT`"));
    }

    let target = Target::of_volume_or_path(mount.map(PathBuf::from), args.volume)?;
    let report = target.call(&heal::SimulateLoss { ids }, output)?;
    output.lines(&report, &report_lines(&report));
    Ok(())
}

/// Returns whether the last argument names the volume. A backend with that id takes precedence.
fn names_volume(word: &str, volume: Option<&PathBuf>, output: &Output) -> Result<bool> {
    if word.parse::<BackendId>().is_err() {
        return Ok(Path::new(word).exists());
    }
    if volume_named_by(word).is_none() {
        return Ok(false);
    }
    // The word can be an id only if the volume is known without it.
    let Ok(target) = Target::of_volume(volume.cloned()) else { return Ok(true) };
    Ok(target.call(&ListBackends {}, output)?.iter().all(|location| location.id != word))
}

fn join_ids(ids: &[BackendId]) -> String {
    ids.iter().map(BackendId::as_str).collect::<Vec<_>>().join(", ")
}

fn format_tally(tally: &LossTally) -> String {
    format!("{} ({})", files(tally.files), ByteSize(tally.bytes))
}

/// Returns the report's first sentence, which says whether data would be lost.
fn verdict(report: &LossReport) -> String {
    let lost_ids = join_ids(&report.gone);
    if report.lost.contents > 0 {
        format!("Without {lost_ids}, {} would be lost.", format_tally(&report.lost))
    } else if report.uncertain.contents > 0 {
        format!("Without {lost_ids}, data might be lost.")
    } else if report.lost_ignored_files > 0 {
        format!("Without {lost_ids}, no protected file would be lost.")
    } else if report.lost_versions > 0 {
        format!("Without {lost_ids}, no present file would be lost.")
    } else {
        format!("Without {lost_ids}, no data would be lost.")
    }
}

fn report_lines(report: &LossReport) -> Vec<String> {
    let mut lines = vec![verdict(report)];

    let lost_suffix = if report.lost.contents > 0 { ", including lost files" } else { "" };
    let below_min = format!("would fall below the minimum number of copies{lost_suffix}");
    let below_target = format!("would fall below the target{lost_suffix}");
    for (tally, effect) in [
        (&report.uncertain, "would have only unverified or unreachable copies"),
        (&report.below_min, below_min.as_str()),
        (&report.below_target, below_target.as_str()),
        (&report.lost_before, "had no good copy to begin with"),
    ] {
        if tally.contents > 0 {
            lines.push(format!("{} {effect}.", format_tally(tally)));
        }
    }

    if report.lost_ignored_files > 0 {
        let files = counted(report.lost_ignored_files, "ignored file", "ignored files");
        lines.push(format!("{files} would be lost."));
    }
    if report.lost_versions > 0 {
        let versions = counted(report.lost_versions, "earlier version", "earlier versions");
        let size = ByteSize(report.lost_version_bytes);
        lines.push(format!("The restore points would lose {versions} ({size})."));
    }

    lines.extend(heal_lines(report));
    lines.extend(unplaced_lines(&report.heal));
    if !report.paths.is_empty() {
        let mut table = Table::new(&["EFFECT", "MOST AFFECTED FILES"]);
        for file in &report.paths {
            table.row(vec![file.harm.replace('_', " "), printable(&file.path)]);
        }
        lines.push(String::new());
        lines.extend(table.lines());
    }

    if !report.paths_of_all_files {
        lines.push("The list of paths may be incomplete: not all files were scanned.".into());
    }
    lines
}

/// Describes the replacement copies that healing would create, with the time and the cost.
fn heal_lines(LossReport { heal, cost, .. }: &LossReport) -> Vec<String> {
    if heal.copies == 0 {
        return Vec::new();
    }

    let count = copies(heal.copies);
    let size = ByteSize(heal.bytes);
    let mut lines = vec![String::new(), format!("Healing would create {count} ({size}):")];
    let shares = heal.backends.iter().map(|share| BackendTotals {
        id: share.id.to_string(),
        copies: share.copies,
        bytes: share.bytes,
    });

    lines.extend(totals_lines("BACKEND", &shares.collect::<Vec<_>>()));
    lines.push(match heal.seconds {
        Some(seconds) => {
            format!("It would take about {}.", format_duration(Duration::from_secs(seconds)))
        }
        None => format!(
            "The time is unknown: nothing was uploaded to {} since mounting, and no bandwidth= is \
             set.",
            join_ids(&heal.not_measured)
        ),
    });

    if cost.once != "0" || cost.per_month != "0" {
        lines.push(format!("It would cost {} once and {} a month.", cost.once, cost.per_month));
    }
    lines
}

/// Describes the replacement copies that no remaining backend could take, and why.
fn unplaced_lines(heal: &HealEstimate) -> Vec<String> {
    if heal.unplaced_copies == 0 {
        return Vec::new();
    }

    let count = copies(heal.unplaced_copies);
    let size = ByteSize(heal.unplaced_bytes);
    let mut lines = vec![
        String::new(),
        format!("No backend could take {count} ({size}); add a backend, or set a lower target."),
    ];
    if !heal.unplaced_because.is_empty() {
        let mut table = Table::new(&["BACKEND", "FILES", "REASON"]).right_align(&[1]);
        for row in &heal.unplaced_because {
            table.row(vec![row.id.to_string(), grouped(row.times), row.reason.clone()]);
        }
        lines.extend(table.lines());
    }
    lines
}

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn simulate-loss disk-b ~/data\n  \
        cairn simulate-loss local disk-b ~/data     (loses this machine and that disk \
        together)\n\n\
        The simulation changes nothing. Identical files share their copies, and count once in \
        sizes.")]
pub(crate) struct SimulateLoss {
    /// Backends to treat as lost at the same time; `local` is the local store. A mount or volume
    /// may follow.
    #[arg(required = true, value_name = "BACKEND")]
    pub backends: Vec<String>,
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
}
