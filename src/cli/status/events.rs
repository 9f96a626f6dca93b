//! `cairn events` and `cairn hooks`: read the event log and test alert hooks.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::api::time_of;
use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::{Output, line, or_dash};
use crate::metadata::{EventQuery, Severity};
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::operations::status::events::{Event, EventsResponse, ListEvents, TestHooks};
use crate::types::{Timestamp, printable};

/// Parses the value of `--flag` as an age, such as `2h`, or an RFC 3339 time.
pub(crate) fn time(flag: &str, text: &str) -> Result<Timestamp, Failure> {
    time_of(text).ok_or_else(|| {
        let text = format!(
            "--{flag} `{text}` is not a valid time; use an age (30m, 2h, 7d) or a timestamp such \
             as 2026-11-22T08:00:00Z"
        );
        Failure::new(ErrorCode::Usage, text)
    })
}

pub(crate) fn events(arguments: EventsArguments, output: &Output) -> Result<(), Failure> {
    let EventsArguments {
        target,
        follow,
        since,
        until,
        kinds,
        severity,
        backend,
        subject,
        limit,
        after,
    } = arguments;
    let query = EventQuery {
        after,
        since: since.map(|text| time("since", &text)).transpose()?,
        until: until.map(|text| time("until", &text)).transpose()?,
        kinds,
        severity,
        backend,
        subject,
        limit: limit.into(),
    };
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    if follow {
        let response = target.subscribe(&ListEvents { query, follow }, &mut |event| {
            print_event(output, &event);
            true
        });
        let response = response.ok_or_else(|| {
            let text = format!(
                "{} is not mounted; run `cairn mount`, or omit --follow",
                target.volume().display()
            );
            Failure::new(ErrorCode::Usage, text)
        })?;
        if let EventsResponse::Ended { ended } = response? {
            output.note(&ended);
        }
        return Ok(());
    }
    let from_start = query.after.is_some();
    let page = target.call(&ListEvents::page(query), output)?.into_page()?;
    for event in &page.events {
        print_event(output, event);
    }
    if page.more {
        let text = if from_start {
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

/// Runs `cairn hooks test`. Fails if any hook fails.
pub(crate) fn test_hooks(volume: Option<PathBuf>, output: &Output) -> Result<(), Failure> {
    let response = Target::of_volume(volume)?.call(&TestHooks {}, output)?;
    let hooks = &response.hooks;
    let lines: Vec<String> = hooks
        .iter()
        .map(|test| {
            format!(
                "{:8} {} ({} ms): {}",
                test.outcome,
                test.hook,
                test.took_ms,
                printable(&test.answer)
            )
        })
        .collect();
    output.lines(&response, &lines);
    if hooks.is_empty() {
        output.note("no hooks configured; add [[hooks]] to cairn.toml (`cairn config path`)");
    }
    let failed = hooks.iter().filter(|hook| hook.outcome != "ok").count();
    if failed > 0 {
        let text = format!(
            "{failed} of {} hooks failed; correct cairn.toml, remount, and retry",
            hooks.len()
        );
        return Err(Failure::new(ErrorCode::Failed, text));
    }
    Ok(())
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  cairn events ~/data --since 2h --severity warning\n  cairn events ~/data --follow --kind backend_down,backend_back\n  cairn --json events ~/data --after 1041     (later events; event numbers always increase)\n\nEvents for many copies within one second are merged into one, with the count and the first CIDs. Retention is set by events.keep_days and events.keep_bytes (cairn.toml)."
)]
pub(crate) struct EventsArguments {
    #[command(flatten)]
    pub target: MountOrVolume,
    /// Keep printing new events until interrupted.
    #[arg(long, short)]
    pub follow: bool,
    /// Start time: an age such as 2h, or a time such as 2026-11-22T08:00:00Z.
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// End time, in the same format as --since.
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    pub until: Option<String>,
    /// Only events of these kinds.
    #[arg(long = "kind", value_name = "KIND,...", value_delimiter = ',')]
    pub kinds: Vec<String>,
    /// Minimum severity: info, notice, warning or alarm.
    #[arg(long, value_parser = severity)]
    pub severity: Option<Severity>,
    /// Only events about this backend.
    #[arg(long, value_name = "ID")]
    pub backend: Option<String>,
    /// Only events whose subject (a CID, path or backend) starts with this prefix.
    #[arg(long, value_name = "CID")]
    pub subject: Option<String>,
    /// Maximum number of events: the newest, or with --after the oldest.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub limit: u16,
    /// Only events after this event number.
    #[arg(long, value_name = "NUMBER")]
    pub after: Option<u64>,
}

fn severity(text: &str) -> Result<Severity, String> {
    Severity::from_name(text).ok_or_else(|| {
        let names = Severity::ALL.map(Severity::as_str).join(", ");
        format!("expected one of: {names}")
    })
}

#[derive(Debug, Subcommand)]
pub(crate) enum HooksVerb {
    /// Send a test alert to each hook in cairn.toml and show the responses.
    #[command(
        after_help = "Example:\n  cairn hooks test --volume ~/volume     (exit code 1 if a hook fails)"
    )]
    Test {
        /// Volume directory.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
}

/// Prints an event as one line of text or one JSON object.
fn print_event(output: &Output, event: &Event) {
    if output.printed_json(event) {
        return;
    }
    let count = Some(event.count).filter(|count| *count != 1);
    line(&format!(
        "{} {:27} {:8} {:17} {:10} {}{} {}",
        event.number,
        printable(&event.time),
        event.severity.as_str(),
        printable(&event.kind),
        or_dash(event.backend.as_ref()),
        printable(&event.subject),
        count.map(|count| format!(" ({count} total)")).unwrap_or_default(),
        clipped(&printable(&event.detail)),
    ));
}

/// Truncates a long event detail. `--json` prints it in full.
fn clipped(text: &str) -> String {
    const MAX_CHARS: usize = 160;
    match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}... (--json shows all)", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn parses_ages_and_rfc_3339_times() {
        let now = Timestamp::from_system(SystemTime::now()).seconds;
        let ago = now - time("since", "2h").unwrap().seconds;
        assert!((7199..=7201).contains(&ago), "{ago}");
        assert_eq!(time("until", "1970-01-01T00:01:00Z").unwrap().seconds, 60);
        assert_eq!(time("until", "1970-01-01 00:01:00").unwrap().seconds, 60);
        let error = time("since", "yesterday").unwrap_err();
        assert!(error.message.contains("--since `yesterday`") && error.message.contains("2h"));
    }
}
