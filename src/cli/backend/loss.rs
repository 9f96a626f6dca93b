//! `cairn simulate-loss`: reports the impact of losing one or more backends.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::Failure;
use crate::protocol::operations::backend::heal::{self, LossReport, LossTally};
use crate::types::{BackendId, ByteSize, printable};

fn format_tally(tally: &LossTally) -> String {
    format!("{} pins ({})", tally.contents, ByteSize(tally.bytes))
}

pub(crate) fn simulate(args: SimulateLoss, output: &Output) -> Result<(), Failure> {
    let target = Target::of_volume(args.volume)?;
    let report = target.call(&heal::SimulateLoss { ids: args.backends }, output)?;
    output.lines(&report, &lines(&report));
    Ok(())
}

fn lines(report: &LossReport) -> Vec<String> {
    let LossReport { heal, cost, .. } = report;
    let mut lines = vec![
        format!("lost          {}", format_tally(&report.lost)),
        format!(
            "uncertain     {}, whose remaining copies are unverified",
            format_tally(&report.uncertain)
        ),
        format!("below min     {}", format_tally(&report.below_min)),
        format!("below target  {}", format_tally(&report.below_target)),
        format!("to heal       {} copies, {}", heal.copies, ByteSize(heal.bytes)),
    ];
    for backend in &heal.backends {
        lines.push(format!(
            "              {} copies, {} to {}",
            backend.copies,
            ByteSize(backend.bytes),
            backend.id
        ));
    }
    let unmeasured: Vec<&str> = heal.not_measured.iter().map(BackendId::as_str).collect();
    lines.push(match heal.seconds {
        Some(seconds) => {
            format!("time          {}", humantime::format_duration(Duration::from_secs(seconds)))
        }
        None => format!(
            "time          unknown: nothing was uploaded to {} since mounting; set bandwidth= in \
             its URL for an estimate",
            unmeasured.join(", ")
        ),
    });
    lines.push(format!("cost          {} once, {} a month", cost.once, cost.per_month));
    if heal.unplaced_copies > 0 {
        lines.push(format!(
            "no backend    for {} copies, {}: add a backend, or set a lower target",
            heal.unplaced_copies,
            ByteSize(heal.unplaced_bytes)
        ));
        for rejection in &heal.unplaced_because {
            lines.push(format!(
                "              {}: {} ({} times)",
                rejection.id, rejection.reason, rejection.times
            ));
        }
    }
    for file in &report.paths {
        lines.push(format!("{:13} {}", file.harm, printable(&file.path)));
    }
    if !report.paths_of_all_files {
        lines.push("The list of paths may be incomplete: not all files were scanned.".into());
    }
    lines
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  cairn simulate-loss disk-b --volume ~/volume\n  cairn simulate-loss local disk-b --json     (loses this machine and that disk together)\n\nThe simulation changes nothing. lost: no copy would remain; uncertain: no verified copy would remain."
)]
pub(crate) struct SimulateLoss {
    /// Backends to treat as lost at the same time; `local` is the local store.
    #[arg(required = true, value_name = "BACKEND")]
    pub backends: Vec<String>,
    /// Volume directory.
    #[arg(long)]
    pub volume: Option<PathBuf>,
}
