//! `cairn heal` and `cairn trim`: create missing replicas and release surplus ones.
//!
//! Both commands send one request and summarize its [`HealReport`]. The report counts contents, so
//! identical files count once.

use std::path::PathBuf;

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{ByteSize, printable, printable_path};
use cairnfs_volume::protocol::operations::backend::heal::{self, HealReport, Trim};
use clap::Args;

use super::text::time_left;
use crate::cli::args::target::MountOrVolume;
use crate::cli::output::Output;
use crate::cli::pins::select::{Scope, resolve_scope};
use crate::cli::pins::text::files;

/// Runs `cairn heal`.
pub(crate) fn heal(args: Heal, output: &Output) -> Result<()> {
    let Scope { target, path } = resolve_scope(args.path.or(args.mountpoint), args.volume)?;
    let mut scope = match &path {
        Some(path) => format!("in /{}", printable_path(path)),
        None => "in the volume".to_owned(),
    };
    if let Some(id) = &args.backend {
        scope = format!("{scope} with a copy on {}", printable(id));
    }

    let request =
        heal::Heal { backend: args.backend, path, wait: args.wait, off_machine: args.off_machine };
    let report = target.call(&request, output)?;
    let due_files = files(report.due);
    let size = ByteSize(report.due_bytes);
    let summary = match (report.due, args.wait) {
        (0, _) if report.cannot.is_empty() => {
            format!("Nothing to heal: checked {} {scope}.", files(report.contents))
        }
        (0, _) => format!("No missing copy {scope} was created."),
        (_, false) => format!("Healing {due_files} ({size}) {scope}{}.", time_left(report.eta_s)),
        (_, true) => format!("Healed {due_files} ({size}) {scope}."),
    };
    print_report(&report, summary, output);
    Ok(())
}

/// Runs `cairn trim`.
pub(crate) fn trim(target: MountOrVolume, wait: bool, output: &Output) -> Result<()> {
    let Scope { target, path } = resolve_scope(target.mountpoint, target.volume)?;
    if path.is_some() {
        output.note("trimming applies to the whole volume, not only to that path");
    }

    let report = target.call(&Trim { wait }, output)?;
    let due_files = files(report.due);
    let summary = match (report.due, wait) {
        (0, _) if report.contents == 0 => {
            "Nothing to trim: no file has more copies than its policy's max.".to_owned()
        }
        (0, _) => "No surplus copy can be released now.".to_owned(),
        (_, false) => format!("Releasing the surplus copies of {due_files}."),
        (_, true) => format!("Released the surplus copies of {due_files}."),
    };
    print_report(&report, summary, output);
    Ok(())
}

/// Prints `summary`, and one note for each group of files that could not be changed.
fn print_report(report: &HealReport, summary: String, output: &Output) {
    output.lines(report, &[summary]);
    for blocked in &report.cannot {
        let names = if blocked.paths.is_empty() { &blocked.first } else { &blocked.paths };
        let ellipsis = if (names.len() as u64) < blocked.contents { ", ..." } else { "" };
        let examples = match names.as_slice() {
            [] => String::new(),
            names => format!(" ({}{ellipsis})", names.join(", ")),
        };
        let count = files(blocked.contents);
        let reason = printable(&blocked.reason);
        output.note(&format!("{count} left unchanged{examples}: {reason}"));
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn heal ~/data --wait\n  \
        cairn heal ~/data --backend disk-b\n  \
        cairn heal ~/data/thesis --wait\n\n\
        Exits with code 4 and reports the reason if any file stays below its minimum. With --wait, \
        it does so too if a backend that should get a copy cannot take it.")]
pub(crate) struct Heal {
    /// Mount or volume to heal, or a file or directory in a mount.
    #[arg(value_name = "PATH")]
    pub mountpoint: Option<PathBuf>,
    /// Heal only files that have, or had, a copy on this backend.
    #[arg(long, value_name = "ID", conflicts_with = "path")]
    pub backend: Option<String>,
    /// The same as the PATH argument.
    #[arg(long, value_name = "PATH", conflicts_with = "mountpoint")]
    pub path: Option<PathBuf>,
    /// Also upload the files that an earlier release left without a copy off this machine.
    #[arg(long, conflicts_with_all = ["backend", "path"])]
    pub off_machine: bool,
    /// Wait until healing finishes or can make no more progress.
    #[arg(long)]
    pub wait: bool,
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
}
