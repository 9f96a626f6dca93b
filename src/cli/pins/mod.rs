//! `cairn pin`: lists, verifies, replicates and unpins files.
//!
//! A pin is the content of a file, identified by its CID. Identical files share one pin, and so
//! share their copies. A policy gives each pin a minimum, a target and a maximum number of copies.
//!
//! [`select`] resolves the paths and CIDs on the command line, and [`text`] formats the responses.
//! A long selection is sent in several requests, whose responses are added up here.

pub(super) mod select;
pub(super) mod text;

use std::ffi::OsString;
use std::time::SystemTime;

use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::time::parse_time;
use cairnfs_base::types::{ByteSize, Timestamp, grouped};
use cairnfs_volume::protocol::operations::pins::{
    GetPinStatus, ListPins, MapPins, PinListing, PinStatus, PinsReplicated, PinsUnpinned,
    PinsVerified, ReplicatePins, Unpin, VerifyPins, What,
};
use cairnfs_volume::protocol::outcome::Report;
use clap::Subcommand;

use self::select::{
    CidForm, PinSelection, RequiredPinSelection, Scope, Selection, call_in_batches, is_root,
    parse_selector, resolve_exact_selectors, resolve_scope, resolve_selectors,
};
use super::args::target::MountOrVolume;
use super::client::Target;
use super::output::{Output, is_interactive, print_stderr};
use super::policy::confirm_release;

/// Number of scanned pins after which a listing stops and prints a cursor.
const MAX_SCANNED_PINS: u64 = 1_000_000;

#[derive(Debug, Subcommand)]
pub(super) enum PinVerb {
    /// List files with their CIDs and copies.
    #[command(after_help = "\
            Examples:\n  \
            cairn pin ls ~/data --state below_min\n  \
            cairn pin ls ~/data --backend disk-b --state corrupt\n  \
            cairn pin ls ~/data/thesis --min-size 1.5GiB\n  \
            cairn --json pin ls ~/data --limit 1000 --after CURSOR     (`next` from the previous \
            page)\n\n\
            A pin is the content of a file; identical files share one.\n\
            Pin states: below_min, below_target, at_target, over_max.\n\
            Copy states: wanted, queued, sending, claimed, verified, stale, corrupt, lost, \
            draining, blocked.")]
    Ls {
        #[command(flatten)]
        target: MountOrVolume,
        /// Filter by the state of the pin or of one of its copies.
        #[arg(long)]
        state: Option<String>,
        /// Only pins with a copy on this backend. A copy state in --state then applies to that
        /// copy.
        #[arg(long, value_name = "ID")]
        backend: Option<String>,
        /// Only files under this path, or CIDs with this prefix.
        #[arg(long, value_name = "PATH|CID")]
        prefix: Option<OsString>,
        /// Only files of at least this size, such as 100MB.
        #[arg(long, value_name = "SIZE")]
        min_size: Option<ByteSize>,
        /// Only files of at most this size.
        #[arg(long, value_name = "SIZE")]
        max_size: Option<ByteSize>,
        /// Only files written within this period or since this date, such as 7d or 2026-01-31.
        #[arg(long, value_name = "AGE|DATE", value_parser = parse_time_argument)]
        newer_than: Option<Timestamp>,
        /// Only files older than this age or date, such as 30d or 2026-01-31.
        #[arg(long, value_name = "AGE|DATE", value_parser = parse_time_argument)]
        older_than: Option<Timestamp>,
        /// Sort by size (largest first) or age (oldest first). Scans all matching pins.
        #[arg(long, value_name = "size|age")]
        sort: Option<String>,
        /// Maximum number of pins to list.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
        limit: u16,
        /// Continue from the cursor of the previous page.
        #[arg(long, value_name = "CURSOR")]
        after: Option<String>,
    },
    /// Show the copies of files, or the totals of a directory or volume.
    #[command(after_help = "\
            Examples:\n  \
            cairn pin status ~/data     (totals)\n  \
            cairn pin status ~/data/thesis\n  \
            cairn pin status ~/data/thesis/chapter-1.tex")]
    Status {
        #[command(flatten)]
        named: PinSelection,
    },
    /// Read copies back to verify them, and repair bad ones.
    #[command(after_help = "\
            Examples:\n  \
            cairn pin verify ~/data/thesis --wait\n  \
            cairn pin verify ~/data/thesis --backend disk-b --wait\n  \
            cairn pin verify ~/data --audit --wait\n  \
            cairn pin verify ~/data --older-than 12h --wait     (resumes a run interrupted \
            within that time)\n\n\
            Unmounting or killing the daemon stops verification; results so far are kept. Exit \
            codes with --wait: 6 if a copy is bad and cannot be repaired, 4 if a copy could not \
            be read.")]
    Verify {
        #[command(flatten)]
        named: RequiredPinSelection,
        /// Verify only the copies on this backend.
        #[arg(long, value_name = "ID")]
        backend: Option<String>,
        /// Check that every block exists on the backend and read a random sample; local copies are
        /// read in full. An audit is not enough to allow another copy to be released.
        #[arg(long)]
        audit: bool,
        /// Skip copies verified within this period (2h, 7d) or since this date. Use this to resume
        /// an interrupted run.
        #[arg(long, value_name = "AGE|DATE", value_parser = parse_time_argument)]
        older_than: Option<Timestamp>,
        /// Wait until all copies have been read.
        #[arg(long)]
        wait: bool,
    },
    /// Count files by directory, state and age of verification.
    #[command(after_help = "\
            Examples:\n  \
            cairn pin map ~/data\n  \
            cairn pin map ~/data/thesis\n\n\
            DAY, WEEK, MONTH and OLDER count the files at their target by when their copies were \
            last verified.")]
    Map {
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Create missing copies now, skipping retry delays.
    #[command(after_help = "\
            Examples:\n  \
            cairn pin replicate ~/data/thesis --wait     (exit code 4 if a file stays below its \
            target)\n  \
            cairn pin replicate ~/data/thesis --to disk-c --wait")]
    Replicate {
        #[command(flatten)]
        named: RequiredPinSelection,
        /// Create a copy on this backend even if none is missing, up to the policy's max.
        #[arg(long, value_name = "ID")]
        to: Option<String>,
        /// Wait until the target is met or no more progress is possible.
        #[arg(long)]
        wait: bool,
    },
    /// Stop replicating files and keep one verified copy.
    #[command(after_help = "\
            Examples:\n  \
            cairn pin unpin ~/data/cache --dry-run\n  \
            cairn pin unpin ~/data/cache\n  \
            cairn pin unpin bafk... ~/data --files --dry-run     (lists the files with this \
            content)\n\n\
            Unpinning sets the policy min=1,target=1,max=1 on the path; `cairn policy set '' \
            PATH` undoes it. Copies that another file requires are kept.")]
    Unpin {
        #[command(flatten)]
        named: RequiredPinSelection,
        /// Apply a CID to every file with that content. Without this flag, a CID that files use is
        /// rejected and some of those files are listed.
        #[arg(long)]
        files: bool,
        /// Show which copies would be released, and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
}

/// Runs a subcommand of `cairn pin`.
pub(super) fn pin(verb: PinVerb, output: &Output) -> Result<()> {
    match verb {
        PinVerb::Ls {
            target,
            state,
            backend,
            prefix,
            min_size,
            max_size,
            newer_than,
            older_than,
            sort,
            limit,
            after,
        } => {
            let ListScope { target, prefix } = resolve_prefix(target, prefix.as_ref())?;
            let request = ListPins {
                state,
                backend,
                prefix,
                min_size: min_size.map(|ByteSize(bytes)| bytes),
                max_size: max_size.map(|ByteSize(bytes)| bytes),
                since_s: newer_than.map(|time| time.seconds),
                until_s: older_than.map(|time| time.seconds),
                sort,
                limit,
                after,
            };
            list(&target, request, output)?;
        }
        PinVerb::Status { named } => status(named, output)?,
        PinVerb::Verify { named, backend, audit, older_than, wait } => {
            let selection = resolve_selectors(&named.of, named.volume)?;
            let older_s = older_than.map(seconds_since);
            let request = |of| VerifyPins { of, backend: backend.clone(), audit, older_s, wait };
            verify(selection, request, output)?;
        }
        PinVerb::Map { target } => map(target, output)?,
        PinVerb::Replicate { named, to, wait } => {
            let selection = resolve_selectors(&named.of, named.volume)?;
            replicate(selection, |of| ReplicatePins { of, to: to.clone(), wait }, output)?;
        }
        PinVerb::Unpin { named, files, dry_run } => {
            unpin(resolve_exact_selectors(named)?, files, dry_run, output)?;
        }
    }

    Ok(())
}

/// Verifies the selected pins. `request` builds the request for one batch.
fn verify(
    selection: Selection,
    request: impl Fn(Vec<What>) -> VerifyPins,
    output: &Output,
) -> Result<()> {
    let Selection { target, selectors } = selection;
    let merge = |total: &mut PinsVerified, batch: PinsVerified| merge_verified(total, &batch);
    let total = call_in_batches(&target, selectors, output, request, merge)?;

    output.report(&total)?;
    if !total.waited && total.contents > 0 {
        output.note(
            "verification runs in the background; use --wait to see the result. If an unmount \
             interrupts it, run it again with --older-than",
        );
    }
    Ok(())
}

/// Replicates the selected pins. `request` builds the request for one batch.
fn replicate(
    selection: Selection,
    request: impl Fn(Vec<What>) -> ReplicatePins,
    output: &Output,
) -> Result<()> {
    let Selection { target, selectors } = selection;
    let merge = |total: &mut PinsReplicated, batch: PinsReplicated| merge_replicated(total, &batch);
    let total = call_in_batches(&target, selectors, output, request, merge)?;
    output.report(&total)
}

/// Unpins the selected paths and, with `files`, the files with the selected CIDs. At a terminal, it
/// first asks if that releases copies.
fn unpin(selection: Selection, files: bool, dry_run: bool, output: &Output) -> Result<()> {
    let Selection { target, selectors } = selection;
    let call = |dry_run| {
        let request = |of| Unpin { of, files, dry_run };
        call_in_batches(&target, selectors.clone(), output, request, merge_unpinned)
    };

    if !dry_run && is_interactive() {
        let preview = call(true)?;
        if !preview.released.is_empty() {
            print_stderr(preview.outcome().lines.join("\n"));
            confirm_release()?;
        }
    }

    output.report(&call(dry_run)?)
}

/// Prints the number of files in each state, by directory.
fn map(location: MountOrVolume, output: &Output) -> Result<()> {
    let Scope { target, path } = resolve_scope(location.mountpoint, location.volume)?;
    let map = target.call(&MapPins { path: path.unwrap_or_default() }, output)?;
    output.lines(&map, &text::map_lines(&map));
    if map.rows.is_empty() {
        output.note(&format!("there are no files below {}", map.path));
    }
    Ok(())
}

/// The volume whose pins are listed, and the path or CID prefix that restricts them.
struct ListScope {
    target: Target,
    prefix: Option<What>,
}

/// Returns the volume to list and the prefix. A path below a mount's root acts as the prefix.
fn resolve_prefix(
    MountOrVolume { mountpoint, volume }: MountOrVolume,
    prefix: Option<&OsString>,
) -> Result<ListScope> {
    let Some(prefix) = prefix else {
        let Scope { target, path } = resolve_scope(mountpoint, volume)?;
        return Ok(ListScope { target, prefix: path.map(What::Path) });
    };

    let parsed = parse_selector(prefix, volume.as_ref(), CidForm::WholeOrPrefix)?;
    let target = match parsed.target {
        Some(target) => target,
        None => Target::of_volume_or_path(mountpoint, volume)?,
    };
    Ok(ListScope { target, prefix: Some(parsed.selector) })
}

/// Prints the pins that match `request`, and the cursor with which to continue.
fn list(target: &Target, request: ListPins, output: &Output) -> Result<()> {
    let listing = fetch_pages(target, request, output)?;
    output.lines(&listing, &text::list_lines(&listing.pins));
    match (listing.examined, &listing.next) {
        (examined, Some(next)) if examined >= MAX_SCANNED_PINS => {
            output
                .note(&format!("scanned {} pins; continue with --after {next}", grouped(examined)));
        }
        (_, Some(next)) => output.note(&format!("more results: use --after {next}")),
        (_, None) if listing.pins.is_empty() => output.note("no pins found"),
        (_, None) => {}
    }

    Ok(())
}

/// Prints the details of the selected pins, or the volume's totals if none is selected.
fn status(selection: PinSelection, output: &Output) -> Result<()> {
    let Selection { target, mut selectors } = resolve_selectors(&selection.of, selection.volume)?;
    // A mount alone asks for the volume's totals; after other selectors it only names the volume.
    selectors.retain(|selector| !is_root(selector));
    let merge = |total: &mut PinStatus, batch: PinStatus| {
        if let PinStatus::Selected { pins } = total {
            pins.extend(batch.into_pins());
        }
    };

    let status = call_in_batches(&target, selectors, output, |of| GetPinStatus { of }, merge)?;
    let lines = match &status {
        PinStatus::Totals(totals) => text::totals_lines(totals),
        PinStatus::Selected { pins } => {
            let sections: Vec<Vec<String>> = pins.iter().map(text::status_lines).collect();
            let blank_line = String::new();
            sections.join(&blank_line)
        }
    };
    output.lines(&status, &lines);
    Ok(())
}

fn merge_unpinned(total: &mut PinsUnpinned, batch: PinsUnpinned) {
    total.unpinned.extend(batch.unpinned);
    total.files += batch.files;
    total.bytes += batch.bytes;
    total.files_kept += batch.files_kept;
    for released in batch.released {
        if let Some(sum) = total.released.iter_mut().find(|sum| sum.id == released.id) {
            sum.copies += released.copies;
            sum.bytes += released.bytes;
        } else {
            total.released.push(released);
        }
    }
}

fn merge_verified(total: &mut PinsVerified, batch: &PinsVerified) {
    total.contents += batch.contents;
    total.files += batch.files;
    total.verified += batch.verified;
    total.audited += batch.audited;
    total.repaired += batch.repaired;
    total.left_out += batch.left_out;
    total.metadata_repaired += batch.metadata_repaired;
}

fn merge_replicated(total: &mut PinsReplicated, batch: &PinsReplicated) {
    total.contents += batch.contents;
    total.files += batch.files;
    total.complete = total.complete.map(|count| count + batch.complete.unwrap_or(0));
    total.there_before = total.there_before.map(|count| count + batch.there_before.unwrap_or(0));
}

fn parse_time_argument(text: &str) -> Result<Timestamp> {
    crate::cli::args::time::check_time_zone(Some(text))?;
    parse_time(text, Timestamp::from_system(SystemTime::now()))
}

/// Returns the whole seconds since `time`, or 0 if it is in the future.
fn seconds_since(time: Timestamp) -> u64 {
    time.to_system().elapsed().map_or(0, |age| age.as_secs())
}

/// Fetches pages until the limit is reached, the listing ends or [`MAX_SCANNED_PINS`] pins were
/// scanned. Each request scans a bounded number of pins, so a page may be empty.
fn fetch_pages(target: &Target, mut request: ListPins, output: &Output) -> Result<PinListing> {
    let mut pins = Vec::new();
    let mut examined = 0;
    loop {
        let page = target.call(&request, output)?;
        examined += page.examined;
        let count = u16::try_from(page.pins.len()).unwrap_or(u16::MAX);
        pins.extend(page.pins);
        request.limit = request.limit.saturating_sub(count);
        if request.limit == 0 || page.next.is_none() || examined >= MAX_SCANNED_PINS {
            return Ok(PinListing { pins, examined, next: page.next });
        }
        request.after = page.next;
    }
}
