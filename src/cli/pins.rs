//! `cairn pin`: lists, verifies, replicates and unpins file content.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde_json::{Value, json};

use super::client::Target;
use super::output::Output;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::operations::pins::What;
use crate::protocol::released::command::Command;
use crate::protocol::released::pins::PinCommand;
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
/// root; with `begins`, a CID prefix is accepted.
fn what(text: &OsString, volume: bool, begins: bool) -> Result<(Option<Target>, What), Failure> {
    let path = Path::new(text);
    if let Some(inner) = path.strip_prefix("./").ok().filter(|_| volume) {
        return Ok((None, What::Path(inner.as_os_str().as_bytes().to_vec())));
    }
    let cid = text.to_str().filter(|text| Cid::try_from(*text).is_ok());
    let there = path.symlink_metadata().is_ok();
    if let Some(cid) = cid.filter(|_| !there) {
        return Ok((None, What::Cid(cid.to_owned())));
    }
    if let Some((target, inner)) = Target::try_of_path(path)? {
        return Ok((Some(target), What::Path(inner)));
    }
    if let Some(text) = text.to_str().filter(|text| begins && !there && !text.contains('/')) {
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
        let (target, what) = what(text, volume.is_some(), false)?;
        if let Some(target) = target {
            if found.as_ref().is_some_and(|found| found.volume() != target.volume()) {
                let text = "these lie in several volumes: name those of one at a time";
                return Err(Failure::new(ErrorCode::Usage, text));
            }
            found = Some(target);
        }
        all.push(what);
    }
    let target = match (found, volume) {
        (Some(target), None) => target,
        (_, volume) => Target::of_volume(volume)?,
    };
    Ok((target, all))
}

/// Splits selectors into batches of about [`MAX_REQUEST_BYTES`].
pub(super) fn requests(all: Vec<What>) -> Vec<Vec<What>> {
    let (mut parts, mut part, mut bytes) = (Vec::new(), Vec::new(), 0);
    for what in all {
        bytes += match &what {
            What::Path(path) => path.len(),
            What::Cid(text) => text.len(),
        };
        part.push(what);
        if bytes >= MAX_REQUEST_BYTES {
            parts.push(std::mem::take(&mut part));
            bytes = 0;
        }
    }
    parts.push(part);
    parts
}

pub(super) fn pin(verb: PinVerb, output: &Output) -> Result<(), Failure> {
    let send = |target: &Target, pin| target.send(&Command::Pin { pin }, output);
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
                (Some(text), _) => Some(what(&text, target.volume.is_some(), true)?),
                (None, Some(path)) => match Target::of_path(path)? {
                    (target, inner) if !inner.is_empty() => Some((Some(target), What::Path(inner))),
                    _ => None,
                },
                (None, None) => None,
            };
            let (of_prefix, prefix) = match prefix {
                Some((target, what)) => (target, Some(what)),
                None => (None, None),
            };
            let target = match of_prefix {
                Some(target) => target,
                None => Target::of_volume_or_path(target.mountpoint, target.volume)?,
            };
            let list = PinCommand::List {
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
            let value = pages(list, &mut |list| send(&target, list))?;
            output.lines(&value, &listed(&value));
            let looked_at = value["examined"].as_u64().filter(|rows| *rows >= MAX_SCANNED_ROWS);
            if let (Some(rows), Some(next)) = (looked_at, value["next"].as_str()) {
                output.note(&format!(
                    "{rows} pins were looked at, and there are more: --after {next}"
                ));
            } else if let Some(next) = value["next"].as_str() {
                output.note(&format!("there are more: --after {next}"));
            }
            Ok(())
        }
        PinVerb::Status { named } => {
            let (target, all) = resolve_selectors(&named.of, named.volume)?;
            if all.is_empty() {
                let value = send(&target, PinCommand::Status { of: all })?;
                output.lines(&value, &totals(&value));
                return Ok(());
            }
            let mut pins = Vec::new();
            for of in requests(all) {
                let value = send(&target, PinCommand::Status { of })?;
                pins.extend(value["pins"].as_array().cloned().unwrap_or_default());
            }
            let value = json!({ "pins": pins });
            let lines: Vec<String> = pins.iter().flat_map(status).collect();
            output.lines(&value, &lines);
            Ok(())
        }
        PinVerb::Verify { named, backend, audit, older_than, wait } => {
            let (target, all) = resolve_selectors(&named.of, named.volume)?;
            let mut sum = Value::Null;
            for of in requests(all) {
                let older_s = older_than.map(|time| time.as_secs());
                let backend = backend.clone();
                let command = PinCommand::Verify { of, backend, audit, older_s, wait };
                add(&mut sum, send(&target, command)?);
            }
            let mut fields = match (wait, audit) {
                (false, _) => vec!["contents"],
                (true, false) => vec!["contents", "verified", "repaired"],
                (true, true) => vec!["contents", "verified", "audited", "repaired"],
            };
            // Show these counters only if they are nonzero.
            fields.extend(
                ["left_out", "metadata_repaired"]
                    .iter()
                    .filter(|name| sum[**name].as_u64().is_some_and(|count| count > 0)),
            );
            output.fields(&sum, &fields);
            if sum["waited"] == false {
                output.note("they are read in the background; what an unmount or a kill cuts off is not gone on with by itself: ask again (--older-than leaves out what was read)");
            }
            Ok(())
        }
        PinVerb::Map { target: at } => {
            let (target, path) = match &at.mountpoint {
                Some(path) if at.volume.is_none() => Target::of_path(path)?,
                _ => (Target::of_volume_or_path(at.mountpoint, at.volume)?, Vec::new()),
            };
            let value = send(&target, PinCommand::Map { path })?;
            output.lines(&value, &map_lines(&value));
            Ok(())
        }
        PinVerb::Replicate { named, to, wait } => {
            let (target, all) = resolve_selectors(&named.of, named.volume)?;
            let mut sum = Value::Null;
            for of in requests(all) {
                let command = PinCommand::Replicate { of, to: to.clone(), wait };
                add(&mut sum, send(&target, command)?);
            }
            let fields: &[&str] = if wait { &["contents", "complete"] } else { &["contents"] };
            output.fields(&sum, fields);
            Ok(())
        }
        PinVerb::Unpin { named, files, dry_run } => {
            let (target, all) = resolve_selectors(&named.of, named.volume)?;
            let mut rows = Vec::new();
            for of in requests(all) {
                let value = send(&target, PinCommand::Unpin { of, files, dry_run })?;
                rows.extend(value["unpinned"].as_array().cloned().unwrap_or_default());
            }
            let lines: Vec<String> = rows.iter().map(unpinned).collect();
            output.lines(&json!({ "dry_run": dry_run, "unpinned": rows }), &lines);
            if dry_run {
                output.note("this was a dry run: nothing was changed");
            }
            Ok(())
        }
    }
}

/// Formats the pin map as a header followed by one line per row.
fn map_lines(value: &Value) -> Vec<String> {
    let texts = |value: &Value| -> Vec<String> {
        let all = value.as_array().into_iter().flatten();
        all.map(|one| one.as_str().map_or_else(|| one.to_string(), str::to_owned)).collect()
    };
    let line = |counts: &[String], files: &str, name: &str| {
        let counts: Vec<String> = counts.iter().map(|count| format!("{count:>13}")).collect();
        format!("{files:>9}{}  {name}", counts.concat())
    };
    let rows = value["rows"].as_array().into_iter().flatten().map(|row| {
        let name = row["name"].as_str().unwrap_or_default();
        let end = if row["directory"] == true { "/" } else { "" };
        line(&texts(&row["counts"]), &row["files"].to_string(), &format!("{name}{end}"))
    });
    std::iter::once(line(&texts(&value["columns"]), "files", "")).chain(rows).collect()
}

/// Adds the numeric fields of `more` to `sum`. Other fields keep their first value.
pub(super) fn add(sum: &mut Value, more: Value) {
    let (Some(fields), Some(new)) = (sum.as_object_mut(), more.as_object()) else {
        *sum = more;
        return;
    };
    for (name, value) in new {
        let before = fields.get(name).and_then(Value::as_u64);
        if let (Some(before), Some(value)) = (before, value.as_u64()) {
            fields.insert(name.clone(), (before + value).into());
        }
    }
}

/// Returns the Unix time, in seconds, of `time` ago.
fn ago(time: std::time::Duration) -> i64 {
    let now = Timestamp::from_system(std::time::SystemTime::now()).seconds;
    now.saturating_sub(i64::try_from(time.as_secs()).unwrap_or(i64::MAX))
}

/// Fetches pages until the limit is reached, the listing ends or [`MAX_SCANNED_ROWS`] rows were
/// scanned. Each request scans a bounded number of rows, so a page may be empty.
fn pages(
    mut command: PinCommand,
    send: &mut dyn FnMut(PinCommand) -> Result<Value, Failure>,
) -> Result<Value, Failure> {
    let (mut pins, mut examined) = (Vec::new(), 0);
    loop {
        let value = send(command.clone())?;
        examined += value["examined"].as_u64().unwrap_or(0);
        let page = value["pins"].as_array().cloned().unwrap_or_default();
        let count = u16::try_from(page.len()).unwrap_or(u16::MAX);
        pins.extend(page);
        let next = value["next"].as_str().map(str::to_owned);
        let PinCommand::List { limit, after, .. } = &mut command else { return Ok(value) };
        *limit = limit.saturating_sub(count);
        if *limit == 0 || next.is_none() || examined >= MAX_SCANNED_ROWS {
            return Ok(json!({ "pins": pins, "examined": examined, "next": next }));
        }
        *after = next;
    }
}

fn of(value: &Value) -> String {
    match value {
        Value::Null => "-".into(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn size(value: &Value) -> String {
    value.as_u64().map_or_else(|| "-".into(), |bytes| ByteSize(bytes).to_string())
}

pub(super) fn copies(pin: &Value) -> String {
    let copies = pin["copies"].as_array().map_or(&[][..], Vec::as_slice);
    let one = |copy: &Value| match copy["backend"].as_str() {
        Some(id) => format!("{id}:{}", of(&copy["state"])),
        None => of(&copy["state"]),
    };
    copies.iter().map(one).collect::<Vec<_>>().join(" ")
}

fn listed(value: &Value) -> Vec<String> {
    let pins = value["pins"].as_array().map_or(&[][..], Vec::as_slice);
    let line = |pin: &Value| {
        let path = pin["path"].as_str().map(|path| format!("  {path}")).unwrap_or_default();
        format!(
            "{:12} {:>10} {:>2}/{} {}  {}{path}",
            of(&pin["pin"]),
            size(&pin["size"]),
            pin["have"],
            pin["target"],
            of(&pin["cid"]),
            copies(pin),
        )
    };
    pins.iter().map(line).collect()
}

fn status(pin: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    if pin["path"].is_string() {
        lines.push(format!("path     {}", of(&pin["path"])));
    }
    if pin["cid"].is_null() {
        lines.push("content  none: there is nothing to copy".to_owned());
        return lines;
    }
    lines.push(format!(
        "content  {} ({}, in {} files)",
        of(&pin["cid"]),
        size(&pin["size"]),
        pin["files"]
    ));
    lines.push(format!(
        "pin      {}, {} of {} copies ({})",
        of(&pin["pin"]),
        pin["have"],
        pin["target"],
        of(&pin["status"])
    ));
    for copy in pin["copies"].as_array().into_iter().flatten() {
        let reason = copy["reason"].as_str().filter(|reason| !reason.is_empty());
        lines.push(format!(
            "copy     {:16} {:9} {} {}{}",
            of(&copy["backend"]),
            of(&copy["state"]),
            of(&copy["at"]),
            of(&copy["method"]),
            reason.map(|reason| format!("  {}", printable(reason))).unwrap_or_default()
        ));
    }
    if let Some(missing) = pin["missing"].as_str().filter(|missing| !missing.is_empty()) {
        lines.push(format!("missing  {}", printable(missing)));
    }
    if pin["queue"].is_object() {
        let row = &pin["queue"];
        lines.push(format!(
            "queue    since {}, {} attempts, next {}",
            of(&row["since"]),
            row["attempts"],
            row["next_try"].as_str().unwrap_or("now")
        ));
        lines.push(format!("eta      {}", super::queue::eta(row)));
    }
    lines
}

fn totals(value: &Value) -> Vec<String> {
    let (pins, copies, queue) = (&value["pins"], &value["copies"], &value["queue"]);
    let mut lines = vec![
        format!(
            "pins      {}: {} at target, {} below target, {} below min, {} over max",
            pins["total"],
            pins["at_target"],
            pins["below_target"],
            pins["below_min"],
            pins["over_max"]
        ),
        format!(
            "copies    {} verified, {} claimed, {} stale, {} draining; {} pins with a corrupt one, {} with a lost one",
            copies["verified"],
            copies["claimed"],
            copies["stale"],
            copies["draining"],
            pins["corrupt"],
            pins["lost"]
        ),
    ];
    for backend in value["backends"].as_array().into_iter().flatten() {
        lines.push(format!(
            "backend   {:16} {:>10} copies {:>11}",
            of(&backend["id"]),
            of(&backend["copies"]),
            size(&backend["bytes"])
        ));
    }
    let paused = if queue["paused"] == true { ", PAUSED" } else { "" };
    lines.push(format!(
        "queue     {} pending, {} failed{paused}",
        queue["pending"], queue["failed"]
    ));
    lines
}

fn unpinned(row: &Value) -> String {
    let shared = match row["shared"].as_u64() {
        Some(0) | None => String::new(),
        Some(shared) => format!(", {shared} of them in other files, too: what those ask for stays"),
    };
    format!(
        "{}: {} contents with {} copies elsewhere, which go when another is proven{shared} (undo: {})",
        of(&row["path"]),
        row["contents"],
        row["copies_elsewhere"],
        of(&row["undo"])
    )
}
