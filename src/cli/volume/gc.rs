//! `cairn gc` and `cairn trash`: collect garbage and restore deleted content.
//!
//! A block is normally deleted from a backend after two scans, a grace period apart, have found it
//! unreferenced. The content that waits in between is the trash, from which files can still be
//! restored. `cairn gc` is a dry run unless `--run` is given, and `--no-grace` skips the wait.
//!
//! The report has one line per location. The trash has one entry per content, whichever paths it
//! had.

use std::path::{Path, PathBuf};

use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::cid::is_cid_reference;
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::{ByteSize, Timestamp, counted, printable};
use cairnfs_replication::Collected;
use cairnfs_volume::file_names::printable_once;
use cairnfs_volume::protocol::operations::gc::{
    CollectGarbage, GcPass, ListTrash, RestoreTrash, RestoreTrashPath, TrashPage,
};
use cairnfs_volume::protocol::outcome::Report;
use clap::{Args, Subcommand};

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::{Target, TargetPath};
use crate::cli::output::Output;
use crate::cli::restore::destination;
use crate::cli::table::Table;

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn gc ~/data\n  \
        cairn gc ~/data --run\n  \
        cairn gc --volume ~/volume --backend disk-b --run --no-grace\n\n\
        Without --run nothing is deleted. A block is deleted from a backend after two scans, \
        replication.collect_grace_s apart (cairn.toml), find it unreferenced. Until then, `cairn \
        trash` can restore the content. A mounted volume scans automatically every \
        replication.collect_interval_s.")]
pub(crate) struct GcArguments {
    #[command(flatten)]
    pub target: MountOrVolume,
    /// Collect only on this backend; `local` is the local store.
    #[arg(long, value_name = "ID")]
    pub backend: Option<String>,
    /// Delete the blocks that are due (default: dry run).
    #[arg(long)]
    pub run: bool,
    /// Skip the grace period, and remove the automatic restore points. Deleted content cannot be restored.
    #[arg(long, requires = "run")]
    pub no_grace: bool,
    /// Give up the backend's last whole state, to make room. Until it has caught up, it alone may restore no consistent state.
    #[arg(long, requires_all = ["run", "backend"])]
    pub abandon_whole: bool,
    /// Use the backend with these keys for this run, also if it has collect=0, and trim its journal. SOURCE is written as for auth=.
    #[arg(long, value_name = "SOURCE", requires_all = ["run", "backend"])]
    pub auth: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TrashVerb {
    /// List deleted files that can be restored, ordered by CID.
    #[command(after_help = "\
            Example:\n  \
            cairn trash ls ~/data\n\n\
            The path is the last one that a restore point or a local checkpoint recorded. It is \
            unknown for short-lived files.")]
    Ls {
        #[command(flatten)]
        target: MountOrVolume,
        /// Maximum number of entries to list.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=10_000))]
        limit: u16,
        /// Continue after this CID (`next` of the previous page).
        #[arg(long, value_name = "CID")]
        after: Option<String>,
    },
    /// Restore deleted files by their last path, or content by its CID.
    #[command(after_help = "\
            Examples:\n  \
            cairn trash restore ~/data/thesis     (every deleted file that was below it)\n  \
            cairn trash restore ~/data/ledger ~/data/ledger.old     (the last overwritten \
            content)\n  \
            cairn trash restore bafybeigdyrzt5sfp7udm7hu76uh7y26nf3efuylqabf3oclgtqy55fbzdi \
            ~/data/thesis.pdf\n\n\
            Nothing is replaced. The trash has one entry per content, so `cairn restore` is the \
            more complete way back.")]
    Restore {
        /// Last known path of a file or directory, or the CID of the content.
        #[arg(value_name = "PATH|CID")]
        source: PathBuf,
        /// New path in a mount (with --volume, relative to the volume root); required for a CID.
        #[arg(value_name = "DEST")]
        path: Option<PathBuf>,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
}

/// Formats an amount of data: `1.2 MiB (3 blocks)`.
fn describe_blocks(count: u64, bytes: u64) -> String {
    format!("{} ({})", ByteSize(bytes), counted(count, "block", "blocks"))
}

/// Formats seconds since the Unix epoch as a local time.
fn format_time(seconds: i64) -> String {
    let time = Timestamp { seconds, nanoseconds: 0 }.to_system();
    local_time(&humantime::format_rfc3339_seconds(time).to_string())
}

fn has_garbage(pass: &GcPass) -> bool {
    match pass {
        GcPass::Failed { .. } => false,
        GcPass::Local(local) => local.dead_blocks > 0,
        GcPass::Backend { collected, .. } => collected.dead_blocks + collected.released_copies > 0,
    }
}

fn has_deleted_from_backend(pass: &GcPass) -> bool {
    matches!(pass, GcPass::Backend { collected, .. } if collected.deleted_blocks > 0)
}

/// Describes the garbage collection in one location. `run` is false for a dry run.
fn describe(pass: &GcPass, run: bool) -> String {
    match pass {
        GcPass::Failed { backend, error, .. } => {
            format!("{backend}: skipped: {}", printable_once(error))
        }
        GcPass::Backend { backend, collected } => describe_counts(backend, collected, run),
        GcPass::Local(local) => {
            let counts = Collected {
                dead_blocks: local.dead_blocks,
                dead_bytes: local.dead_bytes,
                due_blocks: local.due_blocks,
                due_bytes: local.due_bytes,
                deleted_blocks: local.deleted_blocks,
                deleted_bytes: local.deleted_bytes,
                more: local.more,
                ..Collected::default()
            };

            let text = describe_counts(&local.backend, &counts, run);
            if run && local.deleted_blocks < local.due_blocks {
                format!("{text}; {}", local.retention_note)
            } else {
                text
            }
        }
    }
}

/// Describes the counters of the location `id`. A block is *dead* if nothing references it, and
/// *due* once its grace period has ended. A *released* copy is a replica that the backend no longer
/// has to keep.
fn describe_counts(id: &str, counts: &Collected, run: bool) -> String {
    let mut parts = vec![match counts.dead_blocks {
        0 => format!("{id}: no unreferenced data"),
        count => format!(
            "{id}: found {} of unreferenced data",
            describe_blocks(count, counts.dead_bytes)
        ),
    }];
    if counts.deleted_blocks > 0 {
        parts.push(format!(
            "deleted {}",
            describe_blocks(counts.deleted_blocks, counts.deleted_bytes)
        ));
    } else if !run && counts.due_blocks > 0 {
        parts.push(format!("{} can be deleted now", ByteSize(counts.due_bytes)));
    }

    let copies = |count| counted(count, "released copy", "released copies");
    match counts.released_copies {
        0 => {}
        count if run => parts.push(format!("removed {}", copies(count))),
        count => parts.push(format!("{} can be removed", copies(count))),
    }

    if counts.waiting_copies > 0 {
        let waiting_copies = copies(counts.waiting_copies);
        parts.push(format!("keeping {waiting_copies} until other copies are verified again"));
    }

    if let Some(seconds) = counts.next_due_s.filter(|due| *due > SystemClock.now().seconds) {
        parts.push(format!("the next grace period ends at {}", format_time(seconds)));
    }

    if counts.more {
        parts.push("there is more than one pass can handle, so run it again".into());
    }
    parts.join("; ")
}

/// Runs `cairn gc`.
pub(crate) fn gc(arguments: GcArguments, output: &Output) -> Result<()> {
    let GcArguments { target, backend, run, no_grace, abandon_whole, auth } = arguments;
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let request = CollectGarbage { id: backend, run, no_grace, abandon_whole, auth };
    let report = target.call(&request, output)?;
    let lines: Vec<String> = report.locations.iter().map(|pass| describe(pass, run)).collect();
    output.lines(&report, &lines);

    // A backend's last whole state is the newest restore point for which it has all the data.
    if abandon_whole {
        output.note(if no_grace {
            "the backend has no whole state until it has caught up"
        } else {
            "the backend has no whole state until it has caught up; its data is deleted after the \
             grace period, or at once with --no-grace"
        });
    }

    for (id, bytes) in &report.kept_for_whole_state {
        output.note(&format!(
            "\"{id}\" is behind, so it keeps {} of earlier versions for its last whole state; \
             `--backend {id} --abandon-whole` gives that up",
            ByteSize(*bytes)
        ));
    }

    for name in &report.kept_holds {
        output.note(&format!(
            "the held restore point {name} stays, with the data that only this backend has; \
             `cairn snapshot rm {name}` gives it up"
        ));
    }

    if report.removed_restore_points > 0 {
        let points = counted(report.removed_restore_points, "restore point", "restore points");
        output.note(&format!("removed {points}"));
    }

    if report.locations.iter().any(has_deleted_from_backend) {
        output.note(match request.auth {
            Some(_) => "to free the space of replaced packs, run this again after an hour",
            None => "a mount frees the space of replaced packs after an hour",
        });
    }

    if !run && report.locations.iter().any(has_garbage) {
        output.note(
            "this was a dry run; `cairn gc --run` starts the grace period, and deletes what is due",
        );
    }

    report.outcome().into_result()
}

fn trash_table(page: &TrashPage) -> Table {
    let headers = ["CID", "SIZE", "DELETED", "BACKENDS", "LAST KNOWN PATH"];
    let mut table = Table::new(&headers).right_align(&[1]);
    for entry in &page.contents {
        table.row(vec![
            printable(&entry.cid),
            ByteSize(entry.size).to_string(),
            if entry.deleted_s > 0 { format_time(entry.deleted_s) } else { "-".into() },
            printable(&entry.copies.join(",")),
            entry.path.as_deref().map_or_else(|| "-".into(), printable_once),
        ]);
    }

    table
}

/// Returns the argument if it is meant as a CID. Before a destination, a word without a dot or a
/// slash is taken for one, so that a mistyped CID is reported as such.
fn as_cid(source: &Path, has_destination: bool) -> Option<&str> {
    let text = source.to_str()?.trim();
    let is_bare_word = !text.contains(['.', '/']);
    let is_cid = is_cid_reference(text) || (has_destination && is_bare_word);
    is_cid.then_some(text)
}

/// Restores the deleted files whose last path was at or below `source`. Fails if any is left out.
fn restore_path(
    source: &Path,
    to: Option<&Path>,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    let TargetPath { target, path } = Target::of_destination(source, volume.clone())?;
    let to = destination(&target, to, volume)?;
    output.report(&target.call(&RestoreTrashPath { path, to }, output)?)
}

/// Runs a subcommand of `cairn trash`.
pub(crate) fn trash(verb: TrashVerb, output: &Output) -> Result<()> {
    match verb {
        TrashVerb::Ls { target, limit, after } => {
            let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
            list_trash(&target, &ListTrash { after, limit: limit.into() }, output)
        }
        TrashVerb::Restore { source, path, volume } => match as_cid(&source, path.is_some()) {
            Some(cid) => restore_cid(cid, path.as_deref(), volume, output),
            None => restore_path(&source, path.as_deref(), volume, output),
        },
    }
}

/// Prints one page of the trash, and says how to get the next one or why this one is empty.
fn list_trash(target: &Target, request: &ListTrash, output: &Output) -> Result<()> {
    let is_first_page = request.after.is_none();
    let page = target.call(request, output)?;
    let lines = if page.contents.is_empty() { Vec::new() } else { trash_table(&page).lines() };
    output.lines(&page, &lines);

    match &page.next {
        Some(next) => {
            output.note(&format!("there may be more results: use --after {next}"));
        }
        None if !lines.is_empty() => {}
        None if is_first_page => output
            .note("the trash is empty; `cairn restore PATH` brings back what a restore point has"),
        None => output.note("there are no more deleted files"),
    }
    Ok(())
}

/// Restores the content `cid` as the new file `to`, which is required.
fn restore_cid(
    cid: &str,
    to: Option<&Path>,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    let to = to.ok_or_else(|| usage("a CID has no name, so add the new file's path"))?;
    let TargetPath { target, path } = Target::of_destination(to, volume)?;
    output.report(&target.call(&RestoreTrash { cid: cid.to_owned(), path }, output)?)
}
