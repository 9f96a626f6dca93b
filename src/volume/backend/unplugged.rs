//! Describes the removable disks that are unplugged and still expected to return. A disk that has
//! been absent for longer than its `max_away=` is overdue, and is not listed.

use std::cmp::Reverse;

use cairnfs_backends::{BackendSpec, Removable};
use cairnfs_base::types::{Suggestion, counted, printable};
use cairnfs_metadata::Namespace;
use cairnfs_replication::{Registry, rough};

use crate::protocol::operations::status::safety::UnpluggedDisk;

/// Returns the unplugged disks, the one with the longest absence first. Their missing files are
/// taken from counters, without a scan.
pub fn disks(registry: &Registry, namespace: &Namespace) -> Vec<UnpluggedDisk> {
    let specs = registry.specs();
    let mut disks: Vec<_> =
        specs.iter().filter_map(|spec| describe(spec, registry, namespace)).collect();
    disks.sort_by_key(|disk| Reverse(disk.away_s));
    disks
}

/// Returns `None` unless the backend is an unplugged disk that is still expected to return.
fn describe(
    spec: &BackendSpec,
    registry: &Registry,
    namespace: &Namespace,
) -> Option<UnpluggedDisk> {
    let id = &spec.id;
    let absence = registry.unplugged_for(id)?;
    let missing_files = namespace
        .holdings
        .coverage()
        .files(|holders| holders.copies.iter().all(|copy| copy.id != *id));
    // Missing files are worth mentioning only for a disk that is meant to get every file.
    let lacks_clause = if missing_files > 0 && Removable::of(&spec.url)?.is_complete {
        format!(" and lacks {}", counted(missing_files, "file", "files"))
    } else {
        String::new()
    };

    let (state, remedy) = if registry.ejection(id).is_some() {
        let undo = Suggestion::cairn("backend eject").arg(id).words("--undo");
        ("ejected", format!("Unplug disk \"{id}\" and plug it in again, or run {undo}."))
    } else {
        let path = printable(&spec.path()?.to_string_lossy());
        ("unplugged", format!("Plug in disk \"{id}\" ({path}); a mounted volume then updates it."))
    };

    let detail = format!("Disk \"{id}\" has been {state} for {}{lacks_clause}.", rough(absence));
    Some(UnpluggedDisk {
        id: id.to_string(),
        detail,
        remedy,
        away_s: absence.as_secs(),
        missing_files,
    })
}
