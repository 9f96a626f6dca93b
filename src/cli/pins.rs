//! `cairn pin`: lists, verifies, replicates and unpins file content.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::Subcommand;

use super::client::Target;
use super::output::Output;
use crate::metadata::VerifyMethod;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::operations::pins::{
    Copy, GetPinStatus, ListPins, ListedPin, MapPins, PinListing, PinMap, PinStatus, PinTotals,
    PinsReplicated, PinsUnpinned, PinsVerified, ReplicatePins, SelectedPin, Unpin, UnpinnedPath,
    VerifyPins, What,
};
use crate::protocol::request::Request;
use crate::types::{ByteSize, Cid, Timestamp, printable};

/// Number of scanned rows after which a listing stops and prints a cursor.
const MAX_SCANNED_ROWS: u64 = 1_000_000;
/// Total length of paths and CIDs, in bytes, at which a request is split.
const MAX_REQUEST_BYTES: usize = 64 << 10;

/// An optional selection of files, directories and CIDs.
#[derive(Debug, clap::Args)]
pub(super) struct PinSelection {
    /// Paths in a mount, or CIDs.
    #[arg(value_name = "PATH|CID")]
    pub of: Vec<OsString>,
    /// Volume directory (for CIDs, or if the volume is not mounted).
    #[arg(long)]
    pub volume: Option<PathBuf>,
}

/// A non-empty selection of files, directories and CIDs.
#[derive(Debug, clap::Args)]
pub(super) struct RequiredPinSelection {
    /// Paths in a mount, or CIDs.
    #[arg(value_name = "PATH|CID", required = true)]
    pub of: Vec<OsString>,
    /// Volume directory (for CIDs, or if the volume is not mounted).
    #[arg(long)]
    pub volume: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(super) enum PinVerb {
    /// List pins (the content of files) and their copies.
    #[command(
        after_help = "Examples:\n  cairn pin ls ~/data --state below_min\n  cairn pin ls ~/data --backend disk-b --state corrupt\n  cairn pin ls --prefix ~/data/thesis\n  cairn --json pin ls ~/data --limit 1000 --after CURSOR     (`next` from the previous page)\n\nPin states: below_min, below_target, at_target, over_max. Copy states: wanted, queued, sending, claimed, verified, stale, corrupt, lost, draining, blocked."
    )]
    Ls {
        #[command(flatten)]
        target: super::args::target::MountOrVolume,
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
        /// Minimum content size.
        #[arg(long, value_name = "SIZE")]
        min_size: Option<ByteSize>,
        /// Maximum content size.
        #[arg(long, value_name = "SIZE")]
        max_size: Option<ByteSize>,
        /// Only content added within this period, such as 7d.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        newer_than: Option<std::time::Duration>,
        /// Only content older than this, such as 30d.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        older_than: Option<std::time::Duration>,
        /// Sort by size (largest first) or age (oldest first). Scans all matching pins.
        #[arg(long)]
        sort: Option<String>,
        /// Maximum number of pins to list.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
        limit: u16,
        /// Continue from the cursor of the previous page.
        #[arg(long, value_name = "CURSOR")]
        after: Option<String>,
    },
    /// Show pin and copy totals, or the copies of the given files and why any are missing.
    #[command(
        after_help = "Examples:\n  cairn pin status --volume ~/volume     (reads counters, so the cost is independent of the pin count)\n  cairn pin status ~/data/thesis/chapter-1.tex"
    )]
    Status {
        #[command(flatten)]
        named: PinSelection,
    },
    /// Verify copies now by reading and hashing them, and repair bad ones.
    #[command(
        after_help = "Examples:\n  cairn pin verify ~/data/thesis --wait\n  cairn pin verify ~/data/thesis --backend disk-b --wait\n  cairn pin verify ~/data --audit --wait\n  cairn pin verify ~/data --older-than 12h --wait     (resumes a run interrupted within that time)\n\nUnmounting or killing the daemon stops verification; results so far are kept. Exit codes with --wait: 6 if a copy is bad and cannot be repaired, 4 if a copy could not be read."
    )]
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
        /// Skip copies verified within this period (2h, 7d). Use this to resume an interrupted run.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        older_than: Option<std::time::Duration>,
        /// Wait until all copies have been read.
        #[arg(long)]
        wait: bool,
    },
    /// Count the files in each directory by replication state and verification age.
    #[command(after_help = "Examples:\n  cairn pin map ~/data\n  cairn pin map ~/data/thesis")]
    Map {
        #[command(flatten)]
        target: super::args::target::MountOrVolume,
    },
    /// Create missing copies now, skipping retry delays.
    #[command(
        after_help = "Examples:\n  cairn pin replicate ~/data/thesis --wait     (exit code 4 if no further progress is possible)\n  cairn pin replicate ~/data/thesis --to disk-c --wait"
    )]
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
    #[command(
        after_help = "Examples:\n  cairn pin unpin ~/data/cache --dry-run\n  cairn pin unpin ~/data/cache\n  cairn pin unpin bafk... --files --volume ~/volume --dry-run     (lists the files with this content)\n\nUnpinning sets the policy min=1,target=1,max=1 on the path; `cairn policy set '' PATH` undoes it. Copies that another file requires are kept."
    )]
    Unpin {
        #[command(flatten)]
        named: RequiredPinSelection,
        /// Apply a CID to every file with that content. Without this flag, a CID that files use is
        /// rejected and some of those files are listed.
        #[arg(long)]
        files: bool,
        /// Report the effect without changing anything.
        #[arg(long)]
        dry_run: bool,
    },
}

/// Parses a selector as a path or a CID, and returns the volume if a mount identifies it. An
/// existing path takes precedence over a CID. With `volume`, `./PATH` is relative to the volume
/// root; with `allow_prefix`, a CID prefix is accepted.
fn parse_selector(
    text: &OsString,
    volume: bool,
    allow_prefix: bool,
) -> Result<(Option<Target>, What), Failure> {
    let path = Path::new(text);
    if let Some(inner) = path.strip_prefix("./").ok().filter(|_| volume) {
        return Ok((None, What::Path(inner.as_os_str().as_bytes().to_vec())));
    }
    let cid = text.to_str().filter(|text| Cid::try_from(*text).is_ok());
    let exists = path.symlink_metadata().is_ok();
    if let Some(cid) = cid.filter(|_| !exists) {
        return Ok((None, What::Cid(cid.to_owned())));
    }
    if let Some((target, inner)) = Target::try_of_path(path)? {
        return Ok((Some(target), What::Path(inner)));
    }
    if let Some(text) = text.to_str().filter(|text| allow_prefix && !exists && !text.contains('/'))
    {
        return Ok((None, What::Cid(text.to_owned())));
    }
    let text = format!(
        "{} is neither in a cairn mount nor a CID; with --volume, give a path from the volume's root as ./PATH",
        path.display()
    );
    Err(Failure::new(ErrorCode::NotFound, text))
}

/// Parses selectors and returns them with their volume. Fails if they span several volumes.
pub(super) fn resolve_selectors(
    of: &[OsString],
    volume: Option<PathBuf>,
) -> Result<(Target, Vec<What>), Failure> {
    let mut found: Option<Target> = None;
    let mut all = Vec::with_capacity(of.len());
    for text in of {
        let (target, selector) = parse_selector(text, volume.is_some(), false)?;
        if let Some(target) = target {
            if found.as_ref().is_some_and(|found| found.volume() != target.volume()) {
                let text = "the paths are in different volumes; specify one volume at a time";
                return Err(Failure::new(ErrorCode::Usage, text));
            }
            found = Some(target);
        }
        all.push(selector);
    }
    let target = match (found, volume) {
        (Some(target), None) => target,
        (_, volume) => Target::of_volume(volume)?,
    };
    Ok((target, all))
}

/// Splits selectors into batches of about [`MAX_REQUEST_BYTES`]. Returns at least one batch.
fn batches(all: Vec<What>) -> Vec<Vec<What>> {
    let (mut parts, mut part, mut bytes) = (Vec::new(), Vec::new(), 0);
    for selector in all {
        bytes += match &selector {
            What::Path(path) => path.len(),
            What::Cid(text) => text.len(),
        };
        part.push(selector);
        if bytes >= MAX_REQUEST_BYTES {
            parts.push(std::mem::take(&mut part));
            bytes = 0;
        }
    }
    // An empty selection means all pins, so it is sent only if the user selected nothing.
    if !part.is_empty() || parts.is_empty() {
        parts.push(part);
    }
    parts
}

/// Sends one request per batch of selectors, and merges the later responses into the first.
pub(super) fn call_in_batches<R: Request>(
    target: &Target,
    selectors: Vec<What>,
    output: &Output,
    request: impl Fn(Vec<What>) -> R,
    merge: impl Fn(&mut R::Response, R::Response),
) -> Result<R::Response, Failure> {
    let mut batches = batches(selectors).into_iter();
    let mut total = target.call(&request(batches.next().unwrap_or_default()), output)?;
    for batch in batches {
        merge(&mut total, target.call(&request(batch), output)?);
    }
    Ok(total)
}

pub(super) fn pin(verb: PinVerb, output: &Output) -> Result<(), Failure> {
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
            // A path inside the mount acts as the prefix; the mountpoint selects everything.
            let at = target.mountpoint.as_ref().filter(|_| target.volume.is_none());
            let prefix = match (prefix, at) {
                (Some(text), _) => Some(parse_selector(&text, target.volume.is_some(), true)?),
                (None, Some(path)) => match Target::of_path(path)? {
                    (target, inner) if !inner.is_empty() => Some((Some(target), What::Path(inner))),
                    _ => None,
                },
                (None, None) => None,
            };
            let (of_prefix, prefix) = match prefix {
                Some((target, selector)) => (target, Some(selector)),
                None => (None, None),
            };
            let target = match of_prefix {
                Some(target) => target,
                None => Target::of_volume_or_path(target.mountpoint, target.volume)?,
            };
            let request = ListPins {
                state,
                backend,
                prefix,
                min_size: min_size.map(|size| size.0),
                max_size: max_size.map(|size| size.0),
                since_s: newer_than.map(ago),
                until_s: older_than.map(ago),
                sort,
                limit,
                after,
            };
            list(&target, request, output)
        }
        PinVerb::Status { named } => status(named, output),
        PinVerb::Verify { named, backend, audit, older_than, wait } => {
            let (target, all) = resolve_selectors(&named.of, named.volume)?;
            let older_s = older_than.map(|time| time.as_secs());
            let request = |of| VerifyPins { of, backend: backend.clone(), audit, older_s, wait };
            let total = call_in_batches(&target, all, output, request, |total, batch| {
                add_verified(total, &batch);
            })?;
            let mut fields = match (wait, audit) {
                (false, _) => vec!["contents"],
                (true, false) => vec!["contents", "verified", "repaired"],
                (true, true) => vec!["contents", "verified", "audited", "repaired"],
            };
            fields.extend((total.left_out > 0).then_some("left_out"));
            fields.extend((total.metadata_repaired > 0).then_some("metadata_repaired"));
            output.fields(&total, &fields);
            if !total.waited {
                output.note(
                    "verification runs in the background and does not resume after an unmount or \
                     a kill; if interrupted, run it again (--older-than skips the copies already \
                     read)",
                );
            }
            Ok(())
        }
        PinVerb::Map { target: at } => {
            let (target, path) = match &at.mountpoint {
                Some(path) if at.volume.is_none() => Target::of_path(path)?,
                _ => (Target::of_volume_or_path(at.mountpoint, at.volume)?, Vec::new()),
            };
            let map = target.call(&MapPins { path }, output)?;
            output.lines(&map, &map_lines(&map));
            Ok(())
        }
        PinVerb::Replicate { named, to, wait } => {
            let (target, all) = resolve_selectors(&named.of, named.volume)?;
            let request = |of| ReplicatePins { of, to: to.clone(), wait };
            let total = call_in_batches(&target, all, output, request, |total, batch| {
                add_replicated(total, &batch);
            })?;
            let fields: &[&str] = if wait { &["contents", "complete"] } else { &["contents"] };
            output.fields(&total, fields);
            Ok(())
        }
        PinVerb::Unpin { named, files, dry_run } => {
            let (target, all) = resolve_selectors(&named.of, named.volume)?;
            let request = |of| Unpin { of, files, dry_run };
            let merge = |total: &mut PinsUnpinned, batch: PinsUnpinned| {
                total.unpinned.extend(batch.unpinned);
            };
            let total = call_in_batches(&target, all, output, request, merge)?;
            let lines: Vec<String> = total.unpinned.iter().map(unpinned_line).collect();
            output.lines(&total, &lines);
            if dry_run {
                output.note("this was a dry run: nothing was changed");
            }
            Ok(())
        }
    }
}

fn list(target: &Target, request: ListPins, output: &Output) -> Result<(), Failure> {
    let listing = fetch_pages(target, request, output)?;
    output.lines(&listing, &listing.pins.iter().map(list_line).collect::<Vec<_>>());
    match (listing.examined, &listing.next) {
        (rows, Some(next)) if rows >= MAX_SCANNED_ROWS => {
            output.note(&format!("scanned {rows} pins; continue with --after {next}"));
        }
        (_, Some(next)) => output.note(&format!("more results: use --after {next}")),
        (_, None) => {}
    }
    Ok(())
}

fn status(selection: PinSelection, output: &Output) -> Result<(), Failure> {
    let (target, all) = resolve_selectors(&selection.of, selection.volume)?;
    let merge = |total: &mut PinStatus, batch: PinStatus| {
        if let PinStatus::Selected { pins } = total {
            pins.extend(batch.into_pins());
        }
    };
    let status = call_in_batches(&target, all, output, |of| GetPinStatus { of }, merge)?;
    let lines = match &status {
        PinStatus::Totals(totals) => totals_lines(totals),
        PinStatus::Selected { pins } => pins.iter().flat_map(status_lines).collect(),
    };
    output.lines(&status, &lines);
    Ok(())
}

/// Formats the pin map as a header followed by one line per row.
fn map_lines(map: &PinMap) -> Vec<String> {
    let line = |counts: &[String], files: &str, name: &str| {
        let counts: Vec<String> = counts.iter().map(|count| format!("{count:>13}")).collect();
        format!("{files:>9}{}  {name}", counts.concat())
    };
    let rows = map.rows.iter().map(|row| {
        let counts: Vec<String> = row.counts.iter().map(ToString::to_string).collect();
        let suffix = if row.directory { "/" } else { "" };
        line(&counts, &row.files.to_string(), &format!("{}{suffix}", row.name))
    });
    std::iter::once(line(&map.columns, "files", "")).chain(rows).collect()
}

fn add_verified(total: &mut PinsVerified, batch: &PinsVerified) {
    total.contents += batch.contents;
    total.verified += batch.verified;
    total.audited += batch.audited;
    total.repaired += batch.repaired;
    total.left_out += batch.left_out;
    total.metadata_repaired += batch.metadata_repaired;
}

fn add_replicated(total: &mut PinsReplicated, batch: &PinsReplicated) {
    total.contents += batch.contents;
    total.complete = total.complete.map(|count| count + batch.complete.unwrap_or(0));
    total.there_before = total.there_before.map(|count| count + batch.there_before.unwrap_or(0));
}

/// Returns the Unix time, in seconds, of `time` ago.
fn ago(time: std::time::Duration) -> i64 {
    let now = Timestamp::from_system(std::time::SystemTime::now()).seconds;
    now.saturating_sub(i64::try_from(time.as_secs()).unwrap_or(i64::MAX))
}

/// Fetches pages until the limit is reached, the listing ends or [`MAX_SCANNED_ROWS`] rows were
/// scanned. Each request scans a bounded number of rows, so a page may be empty.
fn fetch_pages(
    target: &Target,
    mut request: ListPins,
    output: &Output,
) -> Result<PinListing, Failure> {
    let (mut pins, mut examined) = (Vec::new(), 0);
    loop {
        let page = target.call(&request, output)?;
        examined += page.examined;
        let count = u16::try_from(page.pins.len()).unwrap_or(u16::MAX);
        pins.extend(page.pins);
        request.limit = request.limit.saturating_sub(count);
        if request.limit == 0 || page.next.is_none() || examined >= MAX_SCANNED_ROWS {
            return Ok(PinListing { pins, examined, next: page.next });
        }
        request.after = page.next;
    }
}

/// Formats replicas as `BACKEND:STATE`, separated by spaces.
pub(super) fn replica_states(copies: &[Copy]) -> String {
    let state = |copy: &Copy| match &copy.backend {
        Some(id) => format!("{id}:{}", copy.state),
        None => copy.state.to_string(),
    };
    copies.iter().map(state).collect::<Vec<_>>().join(" ")
}

fn list_line(ListedPin { path, details: pin }: &ListedPin) -> String {
    let path = path.as_ref().map(|path| format!("  {path}")).unwrap_or_default();
    format!(
        "{:12} {:>10} {}/{} {}  {}{path}",
        pin.pin.as_str(),
        ByteSize(pin.size).to_string(),
        pin.have,
        pin.target,
        pin.cid,
        replica_states(&pin.copies),
    )
}

fn status_lines(selected: &SelectedPin) -> Vec<String> {
    let (path, pin) = match selected {
        SelectedPin::Stored(pin) => (&pin.path, Some(&pin.details)),
        SelectedPin::Empty { path, .. } => (path, None),
    };
    let mut lines: Vec<String> = path.iter().map(|path| format!("path     {path}")).collect();
    let Some(pin) = pin else {
        lines.push("content  none: nothing to replicate".to_owned());
        return lines;
    };
    lines.push(format!("content  {} ({}, in {} files)", pin.cid, ByteSize(pin.size), pin.files));
    lines.push(format!(
        "pin      {}, {} of {} copies ({})",
        pin.pin.as_str(),
        pin.have,
        pin.target,
        pin.status.as_str()
    ));
    for copy in &pin.copies {
        let reason = Some(&copy.reason).filter(|reason| !reason.is_empty());
        lines.push(format!(
            "copy     {:16} {:9} {} {}{}",
            copy.backend.as_deref().unwrap_or("-"),
            copy.state.to_string(),
            copy.at.as_deref().unwrap_or("-"),
            copy.method.map_or("-", VerifyMethod::as_str),
            reason.map(|reason| format!("  {}", printable(reason))).unwrap_or_default()
        ));
    }
    if !pin.missing.is_empty() {
        lines.push(format!("missing  {}", printable(&pin.missing)));
    }
    if let Some(row) = &pin.queue {
        lines.push(format!(
            "queue    since {}, {} attempts, next {}",
            row.since,
            row.attempts,
            row.next_try.as_deref().unwrap_or("now")
        ));
        lines.push(format!("eta      {}", super::queue::eta(row)));
    }
    lines
}

fn totals_lines(PinTotals { pins, copies, backends, queue }: &PinTotals) -> Vec<String> {
    let mut lines = vec![
        format!(
            "pins      {}: {} at target, {} below target, {} below min, {} over max",
            pins.total, pins.at_target, pins.below_target, pins.below_min, pins.over_max
        ),
        format!(
            "copies    {} verified, {} claimed, {} stale, {} draining; {} pins with a corrupt \
             copy, {} with a lost copy",
            copies.verified, copies.claimed, copies.stale, copies.draining, pins.corrupt, pins.lost
        ),
    ];
    for backend in backends {
        lines.push(format!(
            "backend   {:16} {:>10} copies {:>11}",
            backend.id,
            backend.copies,
            ByteSize(backend.bytes).to_string()
        ));
    }
    let paused = if queue.paused { ", PAUSED" } else { "" };
    lines.push(format!("queue     {} pending, {} failed{paused}", queue.pending, queue.failed));
    lines
}

fn unpinned_line(row: &UnpinnedPath) -> String {
    let shared = match row.shared {
        0 => String::new(),
        shared => {
            format!("; {shared} pins are shared with other files, whose policies still apply")
        }
    };
    format!(
        "{}: {} pins with {} copies elsewhere, to be released once another copy is \
         verified{shared} (undo: {})",
        row.path, row.contents, row.copies_elsewhere, row.undo
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_last_batch_adds_no_empty_batch() {
        let selector = What::Path(vec![b'x'; MAX_REQUEST_BYTES]);
        assert_eq!(batches(vec![selector.clone()]), [vec![selector]]);
        assert_eq!(batches(Vec::new()), [Vec::new()]);
    }
}
