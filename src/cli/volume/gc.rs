//! `cairn gc` and `cairn trash`: collect garbage and restore deleted content.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::Failure;
use crate::protocol::operations::gc::{
    CollectGarbage, GcPass, ListTrash, RestoreTrash, TrashEntry,
};
use crate::replication::Collected;
use crate::types::{ByteSize, Timestamp};

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  cairn gc ~/data\n  cairn gc ~/data --run\n  cairn gc --volume ~/volume --backend disk-b --run --no-grace\n\nWithout --run nothing is deleted. A block is deleted from a backend after two scans, replication.collect_grace_s apart (cairn.toml), find it unreferenced. Until then, `cairn trash` can restore the content. A mounted volume scans automatically every replication.collect_interval_s."
)]
pub(crate) struct GcArguments {
    #[command(flatten)]
    pub target: MountOrVolume,
    /// Collect only on this backend; `local` is the local store.
    #[arg(long, value_name = "ID")]
    pub backend: Option<String>,
    /// Delete the blocks that are due (default: dry run).
    #[arg(long)]
    pub run: bool,
    /// Skip the grace period. Deleted content cannot be restored.
    #[arg(long, requires = "run")]
    pub no_grace: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TrashVerb {
    /// List deleted content, ordered by CID.
    #[command(
        after_help = "Example:\n  cairn trash ls ~/data\n\nThe CIDs are the ones that `cairn cid` and `cairn info` print. File names are not kept."
    )]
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
    /// Restore deleted content as a new file.
    #[command(
        after_help = "Example:\n  cairn trash restore bafybeigdyrzt5sfp7udm7hu76uh7y26nf3efuylqabf3oclgtqy55fbzdi ~/data/thesis.pdf"
    )]
    Restore {
        /// CID of the content to restore.
        cid: String,
        /// Destination in a mount; must not exist.
        path: PathBuf,
    },
}

fn blocks(count: u64, bytes: u64) -> String {
    format!("{count} blocks, {}", ByteSize(bytes))
}

fn due_blocks(pass: &GcPass) -> u64 {
    match pass {
        GcPass::Failed { .. } => 0,
        GcPass::Local(local) => local.due_blocks,
        GcPass::Backend { collected, .. } => collected.due_blocks,
    }
}

fn describe(pass: &GcPass, run: bool) -> String {
    match pass {
        GcPass::Failed { backend, error } => format!("{backend}: {error}"),
        GcPass::Backend { backend, collected } => describe_counts(backend, collected, run),
        GcPass::Local(local) => {
            let counts = Collected {
                dead_blocks: local.dead_blocks,
                dead_bytes: local.dead_bytes,
                due_blocks: local.due_blocks,
                due_bytes: local.due_bytes,
                deleted_blocks: local.deleted_blocks,
                deleted_bytes: local.deleted_bytes,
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

fn describe_counts(id: &str, counts: &Collected, run: bool) -> String {
    let mut parts =
        vec![format!("{id}: {} unreferenced", blocks(counts.dead_blocks, counts.dead_bytes))];
    parts.push(if run {
        format!("deleted {}", blocks(counts.deleted_blocks, counts.deleted_bytes))
    } else {
        format!("due now {}", blocks(counts.due_blocks, counts.due_bytes))
    });
    if let count @ 1.. = counts.released_copies {
        let verb = if run { "were deleted" } else { "can be deleted" };
        parts.push(format!("{count} released copies {verb}"));
    }
    if let count @ 1.. = counts.waiting_copies {
        parts.push(format!("{count} released copies are kept until others are verified again"));
    }
    if let Some(seconds) = counts.next_due_s {
        let due = Timestamp { seconds, nanoseconds: 0 };
        let due = humantime::format_rfc3339_seconds(due.to_system());
        parts.push(format!("the next are due at {due}"));
    }
    parts.join("; ")
}

pub(crate) fn gc(arguments: GcArguments, output: &Output) -> Result<(), Failure> {
    let GcArguments { target, backend, run, no_grace } = arguments;
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let report = target.call(&CollectGarbage { id: backend, run, no_grace }, output)?;
    let lines: Vec<String> = report.locations.iter().map(|pass| describe(pass, run)).collect();
    output.lines(&report, &lines);
    if !run && report.locations.iter().any(|pass| due_blocks(pass) > 0) {
        output.note("nothing was deleted; `cairn gc --run` deletes what is due");
    }
    Ok(())
}

pub(crate) fn trash(verb: TrashVerb, output: &Output) -> Result<(), Failure> {
    match verb {
        TrashVerb::Ls { target, limit, after } => {
            let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
            let page = target.call(&ListTrash { after, limit: limit.into() }, output)?;
            let line = |entry: &TrashEntry| {
                format!("{}  {}  {}", entry.cid, ByteSize(entry.size), entry.copies.join(","))
            };
            output.lines(&page, &page.contents.iter().map(line).collect::<Vec<_>>());
            if let Some(next) = &page.next {
                output.note(&format!("there may be more results: use --after {next}"));
            }
        }
        TrashVerb::Restore { cid, path } => {
            let (target, path) = Target::of_path(&path)?;
            let restored = target.call(&RestoreTrash { cid, path }, output)?;
            output.fields(&restored, &["path", "cid", "size", "copies_elsewhere"]);
        }
    }
    Ok(())
}
