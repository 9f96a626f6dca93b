//! `cairn status --all`: a line for each of the user's folders.
//!
//! A folder is a mountpoint of one of the user's volumes, or a directory that `cairn adopt` has
//! turned into one, even if it is not mounted now. The mounted ones are queried in parallel.

use cairnfs_base::runtime::in_parallel;
use cairnfs_base::types::error::{Error, ErrorCode, Result};
use cairnfs_base::types::{ByteSize, Suggestion, counted, grouped, named_path};
use cairnfs_volume::file_names::printable_once;
use cairnfs_volume::mountpoint::transition::Transition;
use serde::Serialize;

use super::query::{check_failure_code, query, state_label};
use crate::cli::folders::{Folder, own_folders};
use crate::cli::output::{Output, shown};
use crate::cli::table::Table;

/// The output of `cairn status --all`.
#[derive(Serialize)]
struct Folders {
    folders: Vec<Row>,
}

/// The status of one folder.
#[derive(Serialize)]
struct Row {
    folder: String,
    volume: String,
    /// The state of the volume, `not_mounted` or `not_responding`.
    state: &'static str,
    summary: String,
    next_step: Option<String>,
    files: Option<u64>,
    bytes: Option<u64>,
    /// The state as the text output shows it.
    #[serde(skip)]
    label: &'static str,
    /// The error code with which `--check` fails.
    #[serde(skip)]
    code: Option<ErrorCode>,
}

impl Row {
    /// Determines the status of `folder`. A failure is reported in the row.
    fn query(folder: &Folder) -> Self {
        let volume = folder.target.volume();
        let mount = Suggestion::cairn("mount").path(&folder.path).on(volume);
        let next_step = if folder.is_mounted || folder.path.exists() {
            format!("Run {mount}.")
        } else {
            let mount = Suggestion::cairn("mount NEW_PATH").on(volume);
            format!("It is not there. Mount its disk, or if it was renamed, run {mount}.")
        };

        let unmounted = Self {
            folder: shown(&folder.path),
            volume: named_path(volume).display().to_string(),
            state: "not_mounted",
            summary: "Its files are in its volume.".to_owned(),
            next_step: Some(next_step),
            files: None,
            bytes: None,
            label: "not mounted",
            code: Some(ErrorCode::Degraded),
        };
        if !folder.is_mounted {
            // An `adopt` or a `leave` gives a more specific reason why it is not mounted.
            let Err(refusal) = Transition::refuse_any(volume) else { return unmounted };
            return unmounted.with_error(&refusal);
        }

        // Each folder gets its own `Output`, so that hints name its volume. JSON mode suppresses
        // the progress display.
        match query(&folder.target, &Output::new(true)) {
            Ok(status) => Self {
                state: status.state.as_str(),
                label: state_label(&status),
                code: check_failure_code(&status),
                files: Some(status.files),
                bytes: Some(status.bytes),
                summary: status.summary,
                next_step: status.next_step,
                ..unmounted
            },
            Err(error) => Self {
                state: "not_responding",
                label: "not responding",
                code: Some(error.code),
                ..unmounted.with_error(&error)
            },
        }
    }

    /// Replaces the summary and the next step with those of `error`.
    fn with_error(self, error: &Error) -> Self {
        let next_step = error.hint().map(str::to_owned);
        Self { summary: error.problem().to_owned(), next_step, ..self }
    }
}

pub(super) fn has_folders() -> bool {
    !own_folders().is_empty()
}

/// Runs `cairn status --all`.
pub(crate) fn status_of_all(check: bool, output: &Output) -> Result<()> {
    let listing = Folders { folders: in_parallel(&own_folders(), Row::query) };
    if listing.folders.is_empty() {
        output.lines(&listing, &[]);
        output.note("you have no folder yet; protect one with `cairn adopt FOLDER --backend URL`");
        return Ok(());
    }

    let mut table =
        Table::new(&["FOLDER", "STATE", "FILES", "SIZE", "SUMMARY"]).right_align(&[2, 3]);
    let mut steps = Vec::new();
    for row in &listing.folders {
        table.row(vec![
            row.folder.clone(),
            row.label.to_owned(),
            row.files.map_or_else(|| "-".to_owned(), grouped),
            row.bytes.map_or_else(|| "-".to_owned(), |bytes| ByteSize(bytes).to_string()),
            printable_once(&row.summary),
        ]);
        let step = row.next_step.as_deref().map(printable_once);
        steps.extend(step.map(|step| format!("{}: {step}", row.folder)));
    }

    output.lines(&listing, &table.lines());
    for step in &steps {
        output.note(step);
    }

    let codes: Vec<ErrorCode> = listing.folders.iter().filter_map(|row| row.code).collect();
    // The code with the highest exit status counts as the worst.
    let worst = codes.iter().max_by_key(|code| crate::cli::exit::exit_code(**code));
    match worst {
        Some(code) if check => {
            let folders = counted(codes.len() as u64, "folder is", "folders are");
            Err(Error::new(*code, format!("{folders} not ok")))
        }
        _ => Ok(()),
    }
}
