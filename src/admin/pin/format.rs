//! Converts pins, paths and timestamps to their form in responses.
//!
//! The replicator describes a pin as a [`ShownPin`], which has no paths; they are looked up here,
//! for many pins at a time.

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{Cid, Timestamp, printable_path};
use cairnfs_replication::{ShownCopy, ShownPin, ShownRow};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::pins::{Copy, ListedPin, PinDetails, QueueRow};

/// Maximum number of paths listed for one pin.
const MAX_PATHS: u64 = 5;

/// Fills in the paths of the pins that were not requested by path. A pin that was requested by path
/// gets no further paths, because a user-bound token must not learn the names of other users'
/// files.
pub(super) fn fill_paths<'p>(
    volume: &Volume,
    pins: impl Iterator<Item = &'p mut ListedPin>,
) -> Result<()> {
    let mut pins_without_path: Vec<&mut ListedPin> =
        pins.filter(|pin| pin.path.is_none()).collect();
    find_paths(volume, pins_without_path.iter_mut().map(|pin| &mut pin.details))?;
    for pin in pins_without_path {
        pin.path = pin.details.paths.first().cloned();
    }
    Ok(())
}

/// Sets the `paths` of all `pins` with one lookup.
pub(super) fn find_paths<'p>(
    volume: &Volume,
    pins: impl Iterator<Item = &'p mut PinDetails>,
) -> Result<()> {
    let pins: Vec<(Cid, &mut PinDetails)> =
        pins.filter_map(|pin| Some((pin.cid.parse().ok()?, pin))).collect();
    let roots: Vec<(Cid, u64)> = pins.iter().map(|(root, pin)| (*root, pin.files)).collect();
    let paths = volume.paths.several_paths(&roots, MAX_PATHS)?;
    for (root, pin) in pins {
        pin.paths = paths.get(&root).cloned().unwrap_or_default();
    }
    Ok(())
}

/// Returns a path within the volume as printable text that starts with a slash.
pub(crate) fn display_path(path: &[u8]) -> String {
    let text = printable_path(path);
    if text.starts_with('/') { text } else { format!("/{text}") }
}

/// Converts a pin for a listing. `path` is the path by which it was requested, if any.
pub(crate) fn listed_pin(path: Option<&[u8]>, pin: &ShownPin) -> ListedPin {
    let path = path.map(display_path);
    let details = PinDetails { paths: path.iter().cloned().collect(), ..pin_details(pin) };
    ListedPin { path, details }
}

/// Converts a pin, and leaves its `paths` empty for [`find_paths`] to set.
pub(super) fn pin_details(pin: &ShownPin) -> PinDetails {
    PinDetails {
        cid: pin.cid.to_string(),
        size: pin.size,
        files: pin.files,
        paths: Vec::new(),
        created: rfc3339(pin.created),
        pin: pin.pin,
        status: pin.status,
        have: pin.have as u64,
        target: pin.target as u64,
        copies: pin.copies.iter().map(replica).collect(),
        missing: pin.missing.clone(),
        queue: pin.queue.as_ref().map(queue_row),
    }
}

fn replica(copy: &ShownCopy) -> Copy {
    Copy {
        backend: copy.backend.as_ref().map(ToString::to_string),
        state: copy.state,
        at: copy.at.map(rfc3339),
        method: copy.method,
        reason: copy.reason.clone(),
    }
}

fn queue_row(row: &ShownRow) -> QueueRow {
    QueueRow {
        since: rfc3339(row.since),
        attempts: row.attempts,
        next_try: row.next_try.map(rfc3339),
        cancelled: row.cancelled,
        reason: row.reason.clone(),
        eta_s: row.eta_s,
        waits_for: row.waits_for.iter().map(ToString::to_string).collect(),
        waits: row.waits.clone(),
    }
}

/// Formats a timestamp in RFC 3339, in whole seconds.
pub(crate) fn rfc3339(time: Timestamp) -> String {
    humantime::format_rfc3339_seconds(time.to_system()).to_string()
}
