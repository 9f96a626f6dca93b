//! `cairn cache`: chooses which files are on the local disk.
//!
//! `warm` downloads files from the backends, and `drop` evicts their local data. `keep` also
//! exempts the files from eviction, so that a kept path can be read offline.

use std::path::PathBuf;

use cairnfs_base::types::error::{Result, busy};
use cairnfs_base::types::{ByteSize, counted, grouped};
use cairnfs_volume::protocol::operations::maintenance::{DropFromCache, ListKept, WarmCache};
use clap::{Args, Subcommand};

use super::args::target::MountOrVolume;
use super::client::{Target, TargetPath};
use super::output::Output;
use super::table::Table;

#[derive(Debug, Args)]
pub(super) struct CachePath {
    /// File or directory in a mount (with --volume, relative to the volume root).
    path: PathBuf,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(super) enum CacheVerb {
    /// Download files now, so that reading them is fast. They may be evicted later.
    #[command(after_help = "Example:\n  cairn cache warm ~/data/photos/2024")]
    Warm(CachePath),
    /// Download files and never evict them, for offline use.
    #[command(after_help = "\
            Example:\n  \
            cairn cache keep ~/data/thesis\n\n\
            Files that are written into a kept folder are kept too. Run it again after files \
            were moved there, or were written on another machine.")]
    Keep(CachePath),
    /// Stop keeping files, and evict those that are verified on backends. Nothing is deleted.
    #[command(after_help = "Example:\n  cairn cache drop ~/data/thesis")]
    Drop(CachePath),
    /// List what is kept, and whether all of it has been downloaded.
    Ls {
        #[command(flatten)]
        target: MountOrVolume,
    },
}

pub(super) fn cache(verb: CacheVerb, output: &Output) -> Result<()> {
    match verb {
        CacheVerb::Warm(arguments) => warm(arguments, Eviction::Allowed, output),
        CacheVerb::Keep(arguments) => warm(arguments, Eviction::Never, output),
        CacheVerb::Drop(arguments) => evict(arguments, output),
        CacheVerb::Ls { target } => list(target, output),
    }
}

/// Whether downloaded files may be evicted later.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Eviction {
    Allowed,
    Never,
}

fn warm(arguments: CachePath, eviction: Eviction, output: &Output) -> Result<()> {
    let keep = eviction == Eviction::Never;
    let TargetPath { target, path } = Target::of_path_in(&arguments.path, arguments.volume)?;
    let cached = target.call(&WarmCache { path, keep }, output)?;
    let state = if keep { "is kept on this disk" } else { "is on this disk" };
    let files = counted(cached.files, "file", "files");
    let text = format!("{} {state}: {files}, {}.", cached.path, ByteSize(cached.bytes));
    output.sentence(&cached, &text);
    Ok(())
}

fn evict(arguments: CachePath, output: &Output) -> Result<()> {
    let TargetPath { target, path } = Target::of_path_in(&arguments.path, arguments.volume)?;
    let dropped = target.call(&DropFromCache { path }, output)?;
    let text = format!("Evicted {} of {}.", ByteSize(dropped.evicted_bytes), dropped.path);
    output.sentence(&dropped, &text);
    if dropped.remaining_files == 0 {
        return Ok(());
    }

    let problem = format!(
        "{} data here that is in use, is still being uploaded or verified, or belongs to other \
         files too",
        counted(dropped.remaining_files, "file has", "files have")
    );
    Err(busy(problem)
        .with_hint("close the files, and try again once `cairn status` shows no backlog"))
}

fn list(target: MountOrVolume, output: &Output) -> Result<()> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let listing = target.call(&ListKept {}, output)?;
    if listing.kept.is_empty() {
        output.lines(&listing, &[]);
        output.note("nothing is kept; keep a folder for offline use with `cairn cache keep PATH`");
        return Ok(());
    }

    let mut table =
        Table::new(&["PATH", "FILES", "SIZE", "NOT DOWNLOADED"]).right_align(&[1, 2, 3]);
    for kept in &listing.kept {
        table.row(vec![
            kept.path.clone(),
            grouped(kept.files),
            ByteSize(kept.bytes).to_string(),
            grouped(kept.missing_files),
        ]);
    }

    output.lines(&listing, &table.lines());
    if listing.kept.iter().any(|kept| kept.missing_files > 0) {
        output.note(
            "some files cannot be read offline yet; download them with `cairn cache keep PATH`",
        );
    }
    Ok(())
}
