//! Formats the results of `cairn backend` as sentences.
//!
//! Each function takes the daemon's response to one subcommand, and returns the text that is
//! printed without `--json`.

use std::time::Duration;

use cairnfs_base::types::input::duration::format_duration;
use cairnfs_base::types::{ByteSize, counted, grouped, printable};
use cairnfs_volume::protocol::operations::backend::membership::{
    AddedBackend, AdoptionReport, ChangedBackend, EjectedBackend, ReadOnlyState, RecoveredBackend,
    RemovedBackend,
};
use cairnfs_volume::protocol::operations::backend::migration::{DrainPreview, DrainReport};

use super::table::{shown_url, totals_lines};
use crate::cli::pins::text::{copies, files};

/// Formats an estimate as the end of a sentence, or as nothing if no time is left or known.
pub(super) fn time_left(eta_s: Option<u64>) -> String {
    match eta_s {
        None | Some(0) => String::new(),
        Some(seconds) => format!(", about {} left", format_duration(Duration::from_secs(seconds))),
    }
}

pub(super) fn describe_addition(added: &AddedBackend) -> String {
    let id = &added.id;
    let url = shown_url(&added.url);
    if added.moved {
        format!("Found the unreachable backend {id} at its new address, {url}")
    } else {
        format!("Added the backend {id} at {url}")
    }
}

pub(super) fn describe_change(backend: &ChangedBackend) -> String {
    let id = &backend.id;
    let url = shown_url(&backend.url);
    if backend.changed.is_empty() {
        format!("The backend {id} already has these settings: {url}")
    } else {
        format!("Changed {} of the backend {id}: {url}", printable(&backend.changed.join(", ")))
    }
}

pub(super) fn describe_removal(backend: &RemovedBackend) -> Vec<String> {
    let id = &backend.id;
    let mut lines = vec![format!("Removed the backend {id}. The data on it was not deleted.")];
    if backend.last_copies_given_up > 0 {
        let count = files(backend.last_copies_given_up);
        lines.push(format!("It held the last verified copy of {count}."));
    }

    if backend.given_up_versions > 0 {
        let count = counted(backend.given_up_versions, "earlier version", "earlier versions");
        lines.push(format!("The restore points have lost {count} that only it held."));
    }
    lines
}

pub(super) fn describe_read_only(ReadOnlyState { id, read_only, .. }: &ReadOnlyState) -> String {
    if *read_only {
        format!("The backend {id} is now read-only. It still serves reads, and its copies count.")
    } else {
        format!("The backend {id} is writable again.")
    }
}

/// Describes the ejection of a removable backend, or its return to use. `is_disk_free` says whether
/// its disk can now be unmounted.
pub(super) fn describe_ejection(backend: &EjectedBackend, is_disk_free: bool) -> String {
    let id = &backend.id;
    if !backend.ejected {
        return format!("The backend {id} is in use again.");
    }

    let state = match backend.missing_files {
        _ if backend.complete => "It has every file".to_owned(),
        0 => "It lacks the latest changes".to_owned(),
        missing => format!("It lacks {}", files(missing)),
    };
    let disk = if is_disk_free { ", and its disk can be unmounted" } else { "" };
    format!("Ejected the backend {id}. {state}{disk}.")
}

pub(super) fn describe_recovery(backend: &RecoveredBackend) -> String {
    let mut counts = vec![counted(backend.proven, "copy is verified", "copies are verified")];
    if backend.waiting > 0 {
        counts.push(format!("{} will be verified in the background", grouped(backend.waiting)));
    }
    if backend.bad > 0 {
        counts.push(format!("{} must be repaired", grouped(backend.bad)));
    }
    format!("The backend {} is in service: {}.", backend.id, counts.join(", "))
}

pub(super) fn describe_drain(
    DrainReport { id, draining, copies_left, eta_s }: &DrainReport,
) -> String {
    match (draining, *copies_left) {
        (false, _) => format!("The backend {id} is no longer draining and accepts copies again."),
        (true, 0) => {
            format!("The backend {id} is drained. Remove it with `cairn backend remove {id}`.")
        }
        (true, remaining) => format!(
            "Draining the backend {id}: {} to move{}. --wait follows the progress.",
            copies(remaining),
            time_left(*eta_s)
        ),
    }
}

pub(super) fn describe_drain_preview(preview: &DrainPreview) -> Vec<String> {
    let id = &preview.id;
    if preview.copies == 0 {
        return vec![format!("The backend {id} holds no copies, so nothing would move.")];
    }

    let stored_copies = copies(preview.copies);
    let size = ByteSize(preview.bytes);
    let mut lines = vec![format!(
        "The backend {id} holds {stored_copies} ({size}) of {}.",
        files(preview.files)
    )];
    if preview.blocked_copies > 0 {
        let count = copies(preview.blocked_copies);
        let size = ByteSize(preview.blocked_bytes);
        let reason = match preview.blocked_reason.as_str() {
            "" => "no other backend is available".to_owned(),
            reason => printable(reason),
        };
        lines.push(format!("{count} ({size}) could not be moved: {reason}"));
        if !preview.blocked_paths.is_empty() {
            lines.push(format!("Affected files include {}", preview.blocked_paths.join(", ")));
        }
    }

    if !preview.destinations.is_empty() {
        lines.push("Draining it would create these copies:".into());
        lines.extend(totals_lines("BACKEND", &preview.destinations));
    } else if preview.blocked_copies == 0 {
        lines.push("Draining it would upload nothing: other locations have enough copies.".into());
    }
    lines
}

/// Describes the data that a backend already held, and that now counts as copies of files.
pub(super) fn describe_import(report: &AdoptionReport) -> Vec<String> {
    let verb = if report.dry_run { "Would adopt" } else { "Adopted" };
    let count = copies(report.adopted);
    let size = ByteSize(report.adopted_bytes);
    let mut lines = vec![
        format!("{verb} {count} ({size}) on {}.", report.id),
        format!(
            "Of {} checked, {} had a copy there already and {} had only some blocks there.",
            files(report.looked),
            grouped(report.known),
            grouped(report.incomplete)
        ),
    ];

    if report.archives > 0 {
        lines.push(format!("Read {}.", counted(report.archives as u64, "archive", "archives")));
    }
    lines
}
