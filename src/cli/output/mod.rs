//! Prints responses as text or JSON, and the progress of long work.
//!
//! Results go to standard output, and hints, warnings and progress to standard error. With
//! `--json`, each result is printed as JSON, and hints are omitted.

mod compression;
pub(super) mod file;
mod progress;

use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use cairnfs_volume::protocol::outcome::{Outcome, Report};
use serde::Serialize;
use serde_json::Value;

pub(super) use self::progress::Progress;
use cairnfs_base::telemetry::repeats::take_repeat_summaries;
use cairnfs_base::types::error::{Error, Result};

pub(super) use cairnfs_base::types::shell_word;
use cairnfs_base::types::{name_volume, named_path, printable};

/// Prints responses as text or JSON.
pub(super) struct Output {
    json: bool,
    /// The volume that the command has addressed, which suggested commands must name too.
    volume: OnceLock<PathBuf>,
}

/// Prints a line to standard error. Write errors are ignored because the reader may have closed the
/// stream.
pub(super) fn print_stderr(text: impl Display) {
    std::io::stderr().lock().write_fmt(format_args!("{text}\n")).unwrap_or_default();
}

/// Returns whether a user can see and answer a question.
pub(super) fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks a question, and returns the answer without surrounding space. `None` is the end of the
/// input.
pub(super) fn ask_for_text(question: &str) -> std::io::Result<Option<String>> {
    print_stderr(question);
    let mut answer = String::new();
    let length = std::io::stdin().read_line(&mut answer)?;
    Ok((length > 0).then(|| answer.trim().to_owned()))
}

fn is_yes(answer: &str) -> bool {
    matches!(answer.to_lowercase().as_str(), "y" | "yes")
}

/// Asks a question whose default answer is no.
pub(super) fn ask(question: &str) -> std::io::Result<bool> {
    Ok(ask_for_text(&format!("{question} [y/N]"))?.is_some_and(|answer| is_yes(&answer)))
}

/// Asks a question whose default answer is yes.
pub(super) fn propose(question: &str) -> std::io::Result<bool> {
    let answer = ask_for_text(&format!("{question} [Y/n]"))?;
    Ok(answer.is_some_and(|answer| answer.is_empty() || is_yes(&answer)))
}

/// Prints how often each collapsed log line was repeated.
pub(super) fn print_repeats() {
    for summary in take_repeat_summaries() {
        print_stderr(format_args!("cairn: {summary}"));
    }
}

/// Prints a line to standard output. Exits successfully if the reader has closed the pipe.
pub(super) fn line(text: &str) {
    let mut out = std::io::stdout().lock();
    match writeln!(out, "{text}") {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        Err(error) => print_stderr(format_args!("cairn: cannot print: {error}")),
    }
}

/// Converts a response to JSON, with sorted keys. Exits if that fails, as for a path that is not
/// UTF-8, so that a script never reads a partial response.
fn to_json(response: &impl Serialize) -> Value {
    serde_json::to_value(response).unwrap_or_else(|error| {
        print_stderr(format_args!("cairn: cannot encode the response as JSON: {error}"));
        std::process::exit(1)
    })
}

/// Formats a value with control characters escaped, or `-` if it is absent.
pub(super) fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".into(), |value| printable(&value.to_string()))
}

/// Formats a path with control characters escaped.
pub(super) fn shown(path: &Path) -> String {
    printable(&named_path(path).to_string_lossy())
}

impl Output {
    pub fn new(json: bool) -> Self {
        Self { json, volume: OnceLock::new() }
    }

    /// Records the volume that later hints are about. The first one stays.
    pub fn set_volume(&self, dir: &Path) {
        self.volume.get_or_init(|| dir.to_owned());
    }

    /// Names the volume in the commands that `text` suggests.
    pub fn advice(&self, text: &str) -> String {
        self.volume.get().map_or_else(|| text.to_owned(), |dir| name_volume(text, dir))
    }

    /// Like [`Output::advice`], for the message of a failure.
    pub fn failure(&self, failure: &Error) -> Error {
        let error = Error::new(failure.code, self.advice(failure.problem()));
        match failure.hint() {
            Some(hint) => error.with_hint(self.advice(hint)),
            None => error,
        }
    }

    pub fn progress(&self) -> Progress {
        Progress::new(!self.json, |text| print_stderr(format_args!("cairn: {text}")))
    }

    /// Prints `value` if JSON output is enabled, and returns whether it did.
    pub fn printed_json(&self, value: &impl Serialize) -> bool {
        if self.json {
            line(&to_json(value).to_string());
        }
        self.json
    }

    /// Returns whether JSON output is enabled.
    pub fn is_json(&self) -> bool {
        self.json
    }

    /// Prints a hint to standard error, except in JSON mode.
    pub fn note(&self, text: &str) {
        if !self.json {
            print_stderr(format_args!("cairn: {}", self.advice(text)));
        }
    }

    /// Prints one string field without a label, or all of `value` in JSON mode.
    pub fn text(&self, value: &impl Serialize, name: &str) {
        if !self.printed_json(value) {
            line(to_json(value)[name].as_str().unwrap_or_default().trim_end());
        }
    }

    /// Prints one sentence, or `value` in JSON mode.
    pub fn sentence(&self, value: &impl Serialize, text: &str) {
        if !self.printed_json(value) {
            line(&self.advice(text));
        }
    }

    /// Prints the outcome of a change, or its `response` in JSON mode. Fails if the outcome is a
    /// failure.
    pub fn report(&self, response: &(impl Report + Serialize)) -> Result<()> {
        self.outcome(response, response.outcome())
    }

    /// Like [`Output::report`], for an outcome to which the command has added its own lines.
    pub fn outcome(&self, response: &impl Serialize, outcome: Outcome) -> Result<()> {
        // An indented line holds a path, which is not advice whatever it contains.
        let advised =
            |text: &String| if text.starts_with(' ') { text.clone() } else { self.advice(text) };
        self.lines(response, &outcome.lines.iter().map(advised).collect::<Vec<_>>());

        for warning in &outcome.warnings {
            self.note(&format!("warning: {warning}"));
        }
        for note in &outcome.notes {
            self.note(note);
        }
        outcome.into_result()
    }

    /// Prints `lines`, or `value` in JSON mode.
    pub fn lines(&self, value: &impl Serialize, lines: &[String]) {
        if !self.printed_json(value) {
            for text in lines {
                line(text);
            }
        }
    }
}
