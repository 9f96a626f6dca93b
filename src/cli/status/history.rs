//! `cairn history`: summarizes the metrics history of a volume.
//!
//! A mounted volume samples its metrics every minute. The text output reduces each series of
//! samples to one table row, whereas `--json` prints the points of the series.

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{ByteSize, grouped, printable};
use cairnfs_volume::protocol::operations::status::history::{GetHistory, Series};
use clap::Args;

use super::events::parse_time_option;
use crate::api::HISTORY_POINTS;
use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::{Output, or_dash};
use crate::cli::table::Table;

/// The metrics and time range to show.
#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn history ~/data --since 7d\n  \
        cairn --json history ~/data --metric backend_bytes,backend_free_bytes\n\n\
        Resolution: 1 minute for the last day, 15 minutes for two weeks, 12 hours for two years.")]
pub(crate) struct HistoryArguments {
    #[command(flatten)]
    pub target: MountOrVolume,
    /// Metrics to show. An unknown name prints the list of available metrics.
    #[arg(long = "metric", value_name = "METRIC,...", value_delimiter = ',')]
    pub metrics: Vec<String>,
    /// Start time: an age such as 2h, a date, or a time such as 2026-11-22T08:00:00Z (default: one day
    /// before --until).
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// End time, in the same format as --since.
    #[arg(long, value_name = "TIME")]
    pub until: Option<String>,
}

#[expect(clippy::cast_sign_loss, reason = "metric values are never negative")]
fn format_value(value: f64, unit: &str) -> String {
    match unit {
        "bytes" => ByteSize(value.max(0.0) as u64).to_string(),
        "count" if value.fract() == 0.0 => grouped(value as u64),
        _ => format!("{value:.2}"),
    }
}

/// Returns the table row of a series: its first, latest, minimum and maximum values.
fn row(series: &Series) -> Vec<String> {
    let values = || series.points.iter().map(|(_, value)| *value);
    let cell = |value: Option<f64>| or_dash(value.map(|value| format_value(value, &series.unit)));
    vec![
        printable(&series.metric),
        or_dash(series.backend.as_ref()),
        cell(values().next()),
        cell(Some(series.newest)),
        cell(values().reduce(f64::min)),
        cell(values().reduce(f64::max)),
    ]
}

pub(crate) fn history(arguments: HistoryArguments, output: &Output) -> Result<()> {
    let HistoryArguments { target, metrics, since, until } = arguments;
    let since = since.map(|text| parse_time_option("since", &text)).transpose()?;
    let until = until.map(|text| parse_time_option("until", &text)).transpose()?;
    let from = since.map(|time| time.seconds);
    let to = until.map(|time| time.seconds);

    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let request = GetHistory { metrics, from, to, points: HISTORY_POINTS };
    let history = target.call(&request, output)?;
    if history.series.is_empty() {
        output.printed_json(&history);
        output.note("no samples in this period; a mounted volume is sampled every minute");
        return Ok(());
    }

    let headers = ["METRIC", "BACKEND", "FIRST", "LATEST", "MIN", "MAX"];
    let mut table = Table::new(&headers).right_align(&[2, 3, 4, 5]);
    for series in &history.series {
        table.row(row(series));
    }
    output.lines(&history, &table.lines());
    Ok(())
}
