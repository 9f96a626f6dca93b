//! `cairn events`, which reads the event log.
//!
//! `cairn events` converts its filters to an [`EventQuery`] and prints one event per line. A page
//! can be read from an unmounted volume, whereas `--follow` streams from the daemon.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::time::{local_time, parse_time};
use cairnfs_base::types::input::word::keyword;
use cairnfs_base::types::{Cid, Suggestion, Timestamp, printable};
use cairnfs_metadata::{EventKind, EventQuery, Severity};
use cairnfs_volume::file_names::printable_once;
use cairnfs_volume::protocol::operations::status::events::{Event, EventsResponse, ListEvents};
use clap::Args;

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::{Target, TargetPath};
use crate::cli::output::{Output, line, or_dash};

/// Width of the backend column while following, when the ids to come are not known.
const FOLLOW_BACKEND_WIDTH: usize = 10;
/// Maximum width to which the backend column of a page is padded.
const MAX_BACKEND_WIDTH: usize = 64;
/// Length of a version 0 CID. A shorter subject is taken for a name, even if it parses as a CID.
const MIN_CID_CHARS: usize = 46;

/// Parses the value of `--flag` as an age, a date or a time.
pub(crate) fn parse_time_option(flag: &str, text: &str) -> Result<Timestamp> {
    crate::cli::args::time::check_time_zone(Some(text))?;
    parse_time(text, Timestamp::from_system(SystemTime::now()))
        .map_err(|reason| usage(format!("--{flag} {reason}")))
}

/// Resolves `--path`. If a volume is named, the path may start at its root.
fn resolve_path_option(path: &Path, location: MountOrVolume) -> Result<TargetPath> {
    let volume = match location {
        MountOrVolume { mountpoint: None, volume: None } => None,
        MountOrVolume { mountpoint, volume } => {
            Some(Target::of_volume_or_path(mountpoint, volume)?.volume().to_owned())
        }
    };
    Target::of_path_in(path, volume)
}

/// Runs `cairn events`.
pub(crate) fn events(arguments: EventsArguments, output: &Output) -> Result<()> {
    let EventsArguments {
        target,
        follow,
        since,
        until,
        kinds,
        severity,
        backend,
        mut subject,
        path,
        limit,
        after,
    } = arguments;

    let names_file = target.mountpoint.as_ref().is_some_and(|path| path.is_file());
    let target = if let Some(path) = path {
        let TargetPath { target, path } = resolve_path_option(&path, target)?;
        subject = Some(format!("/{}", String::from_utf8_lossy(&path)));
        target
    } else {
        if names_file {
            output.note("showing the whole volume; --path FILE shows the events of one file");
        }
        Target::of_volume_or_path(target.mountpoint, target.volume)?
    };

    let kinds = kinds.iter().map(|kind| keyword(kind)).collect();
    let query = EventQuery {
        after,
        since: since.map(|text| parse_time_option("since", &text)).transpose()?,
        until: until.map(|text| parse_time_option("until", &text)).transpose()?,
        kinds,
        severity,
        backend,
        subject,
        limit: limit.into(),
    };

    if follow {
        return follow_events(&target, query, output);
    }

    print_page(&target, query, output)
}

/// Prints events as they occur, until the daemon ends the stream. Fails without a daemon.
fn follow_events(target: &Target, query: EventQuery, output: &Output) -> Result<()> {
    let response = target.subscribe(&ListEvents { query, follow: true }, &mut |event| {
        print_event(output, &event, FOLLOW_BACKEND_WIDTH);
        true
    });
    let response = response.ok_or_else(|| {
        usage(format!(
            "{} is not mounted; run {}, or omit --follow",
            target.volume().display(),
            Suggestion::cairn("mount MOUNTPOINT").on(target.volume())
        ))
    })?;
    if let EventsResponse::Ended { ended } = response? {
        output.note(&ended);
    }
    Ok(())
}

/// Prints one page of events, and says how to get those that did not fit.
fn print_page(target: &Target, query: EventQuery, output: &Output) -> Result<()> {
    let pages_forward = query.after.is_some();
    let page = target.call(&ListEvents::page(query), output)?.into_page()?;
    let backends = page.events.iter().filter_map(|event| event.backend.as_ref());
    let width = backends.map(String::len).max().unwrap_or(0).min(MAX_BACKEND_WIDTH);
    for event in &page.events {
        print_event(output, event, width);
    }

    if page.events.is_empty() && !page.more {
        output.note("no events match");
    }

    if page.more {
        let text = if pages_forward {
            format!("more events: use --after {}", page.next)
        } else {
            "earlier events omitted; raise --limit, or use --after 0 to start at the \
             oldest"
                .to_owned()
        };
        output.note(&text);
    }

    Ok(())
}

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn events ~/data --since 2h --severity warning\n  \
        cairn events --path ~/data/thesis.pdf\n  \
        cairn events ~/data --follow --kind backend_down,backend_back\n  \
        cairn --json events ~/data --after 1041     (later events; event numbers always \
        increase)\n\n\
        Events for many copies within one second are merged into one, with the count and the \
        first CIDs. Retention is set by events.keep_days and events.keep_bytes (cairn.toml).")]
pub(crate) struct EventsArguments {
    #[command(flatten)]
    pub target: MountOrVolume,
    /// Keep printing new events until interrupted.
    #[arg(long, short)]
    pub follow: bool,
    /// Start time: an age such as 2h, a date, or a time such as 2026-11-22T08:00:00Z. Without
    /// an offset, it is in UTC.
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// End time, in the same format as --since.
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    pub until: Option<String>,
    /// Only events of these kinds.
    #[arg(long = "kind", value_name = "KIND,...", value_delimiter = ',')]
    pub kinds: Vec<String>,
    /// Minimum severity: info, notice, warning (or warn) or alarm.
    #[arg(long, value_parser = parse_severity)]
    pub severity: Option<Severity>,
    /// Only events about this backend.
    #[arg(long, value_name = "ID")]
    pub backend: Option<String>,
    /// Only events whose subject (a CID, a path from the volume's root, or a backend) starts with
    /// this prefix.
    #[arg(long, value_name = "PREFIX")]
    pub subject: Option<String>,
    /// Only events about this file, or the files in this directory (its first 100,000 entries).
    #[arg(long, conflicts_with = "subject")]
    pub path: Option<PathBuf>,
    /// Maximum number of events: the newest, or with --after the oldest.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub limit: u16,
    /// Only events after this event number.
    #[arg(long, value_name = "NUMBER")]
    pub after: Option<u64>,
}

fn parse_severity(text: &str) -> Result<Severity> {
    Severity::from_name(text).ok_or_else(|| {
        let names = Severity::ALL.map(Severity::as_str).join(", ");
        usage(format!("expected one of: {names}"))
    })
}

/// Prints an event as one line of text or one JSON object.
fn print_event(output: &Output, event: &Event, backend_width: usize) {
    if output.printed_json(event) {
        return;
    }

    line(&format!(
        "{:<6} {} {:7} {:18} {:backend_width$} {}",
        event.number,
        printable(&local_time(&event.time)),
        event.severity.as_str(),
        printable(&event.kind),
        or_dash(event.backend.as_ref()),
        truncate_detail(&printable_once(&describe(event))),
    ));
}

/// Joins an event's subject and detail. A file's path, which the detail has, precedes its CID.
fn describe(event: &Event) -> String {
    let Event { subject, detail, count, .. } = event;
    // The backend has a column of its own, so it is not repeated as the subject.
    if event.backend.as_ref() == Some(subject) {
        let help = EventKind::from_name(&event.kind).map_or("", EventKind::help);
        return if detail.is_empty() { help.to_owned() } else { detail.clone() };
    }
    if detail.is_empty() {
        return subject.clone();
    }

    let is_cid = subject.parse::<Cid>().is_ok() && subject.len() >= MIN_CID_CHARS;
    if is_cid && detail.contains(subject.as_str()) {
        detail.clone()
    } else if is_cid {
        format!("{detail} ({subject})")
    } else if *count > 1 {
        format!("{subject} {detail} ({count} times)")
    } else {
        format!("{subject} {detail}")
    }
}

/// Truncates a long event detail. `--json` prints it in full.
fn truncate_detail(text: &str) -> String {
    const MAX_CHARS: usize = 300;
    match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}... (--json shows all)", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_ages_and_rfc_3339_times() {
        let now = Timestamp::from_system(SystemTime::now()).seconds;
        let ago = now - parse_time_option("since", "2h").unwrap().seconds;
        assert!((7199..=7201).contains(&ago), "{ago}");
        assert_eq!(parse_time_option("until", "1970-01-01T00:01:00Z").unwrap().seconds, 60);
        assert_eq!(parse_time_option("until", "1970-01-01 00:01:00").unwrap().seconds, 60);
        let error = parse_time_option("since", "soon").unwrap_err();
        assert!(error.to_string().contains("--since `soon`") && error.to_string().contains("2h"));
    }
}
