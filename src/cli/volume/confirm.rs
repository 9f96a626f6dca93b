//! `cairn config confirm`: reviews and enables settings that came from an untrusted source.
//!
//! There are two such sources. A recovery reads schedules, hooks and API tokens (together, the
//! [`Protections`]) from a backend, and leaves them disabled. In a cluster whose etcd does not
//! authenticate its clients, the settings that other nodes send are held as [`Unconfirmed`]. Both
//! wait for the user, because anyone who could write to the backend, or reach etcd, may have made
//! them.

use cairnfs_backends::BackendSpec;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::printable;
use cairnfs_volume::protocol::operations::backend::migration::ReplaceBackend;
use cairnfs_volume::protocol::operations::settings::{BackendChange, ConfirmSettings};
use cairnfs_volume::settings::protections::Protections;
use cairnfs_volume::settings::unconfirmed::Unconfirmed;
use serde::Serialize;

use crate::cli::client::Target;
use crate::cli::output::{Output, ask, is_interactive, print_stderr};
use crate::cli::owner::has_lost_terminal;

/// The output of `cairn config confirm --dry-run`.
#[derive(Serialize)]
struct PendingSettings {
    #[serde(flatten)]
    protections: Protections,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    backend_changes: Vec<BackendChange>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    credentials: Vec<BackendSpec>,
}

const NOTHING_DISABLED: &str = "Nothing is disabled.";

fn labelled(label: &str, items: &[String]) -> Vec<String> {
    items.iter().map(|item| format!("{label}: {item}")).collect()
}

fn set_up_again_lines(omitted: &[String]) -> Vec<String> {
    omitted.iter().map(|item| format!("Set up again: {}", printable(item))).collect()
}

/// Prints the settings that wait for confirmation, and changes nothing.
pub(super) fn show(target: &Target, output: &Output) -> Result<()> {
    let mut protections = Protections::disabled(target.volume())?;
    let received = Unconfirmed::load(target.volume())?;
    let mut lines =
        [protections.details(), received.details(), set_up_again_lines(&protections.omitted)]
            .concat();
    if lines.is_empty() {
        lines.push(NOTHING_DISABLED.to_owned());
    }

    protections.append(received.protections());
    let Unconfirmed { backend_changes, credentials, .. } = received;
    output.lines(&PendingSettings { protections, backend_changes, credentials }, &lines);
    Ok(())
}

/// Shows the waiting settings, and fails unless the user accepts them. Returns the digest of those
/// that other nodes have sent, which identifies to the daemon what was reviewed.
fn review(target: &Target) -> Result<String> {
    let received = Unconfirmed::load(target.volume())?;
    let details = [Protections::disabled(target.volume())?.details(), received.details()].concat();
    if details.is_empty() {
        return Ok(received.digest());
    }

    details.iter().for_each(print_stderr);
    if has_lost_terminal() {
        return Err(usage("nothing was enabled").with_hint("confirm these as the volume's owner"));
    }
    if !ask("Enable all of these?")? {
        return Err(failed("nothing was enabled"));
    }
    Ok(received.digest())
}

fn apply_backend_change(target: &Target, change: BackendChange, output: &Output) -> Result<()> {
    match change {
        BackendChange::Add(request) => target.call(&request, output).map(drop),
        BackendChange::Set(request) => target.call(&request, output).map(drop),
        BackendChange::Replace(request) => {
            target.call(&ReplaceBackend { wait: false, ..request }, output).map(drop)
        }
    }
}

/// Enables the waiting settings, or deletes them with `discard`. At a terminal, the user reviews
/// them before they are enabled.
pub(super) fn confirm(target: &Target, discard: bool, output: &Output) -> Result<()> {
    let needs_review = !discard && (is_interactive() || has_lost_terminal());
    let reviewed = if needs_review { Some(review(target)?) } else { None };
    let mut report = target.call(&ConfirmSettings { discard, reviewed }, output)?;

    // Each confirmed backend change is a separate request. A failure does not stop the others.
    let mut outcome = Ok(());
    for change in std::mem::take(&mut report.backend_changes) {
        let name = Unconfirmed::describe(&change);
        match apply_backend_change(target, change, output) {
            Ok(()) => report.enabled.push(name),
            Err(error) => {
                report.not_restored.push(format!("{name} ({})", error.one_line()));
                outcome = Err(failed("a backend could not be changed"));
            }
        }
    }

    let mut lines = [
        labelled("Enabled", &report.enabled),
        labelled("Discarded", &report.discarded),
        set_up_again_lines(&report.not_restored),
    ]
    .concat();
    if lines.is_empty() {
        lines.push(NOTHING_DISABLED.to_owned());
    }
    output.lines(&report, &lines);
    outcome
}
