//! `cairn pin status`: the replicas of the named pins, or totals for a directory or the volume.

use std::collections::BTreeMap;

use cairnfs_base::types::FileKind;
use cairnfs_base::types::error::Result;
use cairnfs_metadata::{CopyState, PinState};
use cairnfs_replication::machine::CopyCounts;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::{resolve, vfs_failure};
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::pins::{
    BackendTotals, DirectoryTotals, GetPinStatus, PinStatus, PinTotals, PinsByState, QueueTotals,
    ReplicasByState, SelectedPin, What,
};

use super::format::{display_path, fill_paths, listed_pin};
use super::select::{each_content, find_pin};
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<GetPinStatus>()];

/// Maximum number of affected files named for a directory.
const MAX_AFFECTED_PATHS: usize = 5;
/// Number of files between progress reports.
const PROGRESS_EVERY: u64 = 4096;

impl Operation for GetPinStatus {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<PinStatus> {
        if self.of.is_empty() {
            return Ok(PinStatus::Totals(volume_totals(volume)));
        }

        let mut pins = selected_pins(volume, &self.of, progress)?;
        let stored_pins = pins.iter_mut().filter_map(|pin| match pin {
            SelectedPin::Stored(pin) => Some(&mut **pin),
            SelectedPin::Directory { .. } | SelectedPin::Empty { .. } => None,
        });
        fill_paths(volume, stored_pins)?;
        Ok(PinStatus::Selected { pins })
    }
}

/// Returns the volume's pin totals from counters, without reading any pin.
fn volume_totals(volume: &Volume) -> PinTotals {
    let stats = volume.namespace.stats();
    let [below_min, below_target, at_target, over_max] = stats.pins_by_state;
    let CopyCounts { verified, claimed, stale, draining } =
        volume.registry.backend_table().read().locations().count(&stats);
    let paused = volume.registry.backend_table().read().is_paused();
    let backends = stats.backends.iter().map(|(id, &(copies, bytes))| BackendTotals {
        id: id.to_string(),
        copies,
        bytes,
    });

    PinTotals {
        pins: PinsByState {
            total: stats.pins,
            below_min,
            below_target,
            at_target,
            over_max,
            claimed: stats.unverified,
            corrupt: stats.corrupt,
            lost: stats.lost,
        },
        copies: ReplicasByState { verified, claimed, stale, draining },
        backends: backends.collect(),
        queue: QueueTotals { pending: stats.queued, failed: stats.failed, paused },
    }
}

/// Counts the files below a directory by state and by backend, which requires reading each pin.
fn directory_totals(
    volume: &Volume,
    directory: &What,
    progress: Progress<'_>,
) -> Result<DirectoryTotals> {
    let mut totals = DirectoryTotals::default();
    let mut backends = BTreeMap::new();
    each_content(volume, std::slice::from_ref(directory), &mut |path, _, record| {
        totals.files += 1;
        totals.bytes = totals.bytes.saturating_add(record.size);
        match record.pin {
            PinState::BelowMin => totals.below_min += 1,
            PinState::BelowTarget => totals.below_target += 1,
            PinState::AtTarget => totals.at_target += 1,
            PinState::OverMax => totals.over_max += 1,
        }

        let is_damaged = record.has_copy(CopyState::Corrupt) || record.has_copy(CopyState::Lost);
        let lacks_copies = matches!(record.pin, PinState::BelowMin | PinState::BelowTarget);
        totals.damaged += u64::from(is_damaged);
        if (is_damaged || lacks_copies) && totals.affected_paths.len() < MAX_AFFECTED_PATHS {
            totals.affected_paths.push(path.to_owned());
        }

        for copy in record.good_copies() {
            let backend_totals = backends.entry(copy.backend.clone()).or_insert_with(|| {
                BackendTotals { id: copy.backend.to_string(), copies: 0, bytes: 0 }
            });
            backend_totals.copies += 1;
            backend_totals.bytes = backend_totals.bytes.saturating_add(record.size);
        }

        if totals.files.is_multiple_of(PROGRESS_EVERY) {
            let what = "files checked".into();
            progress(ProgressReport { what, done: totals.files, total: None });
        }
        Ok(())
    })?;

    totals.backends = backends.into_values().collect();
    Ok(totals)
}

/// Returns the status of each selector: the pin of a file or CID, or the totals of a directory.
fn selected_pins(
    volume: &Volume,
    selectors: &[What],
    progress: Progress<'_>,
) -> Result<Vec<SelectedPin>> {
    let mut pins = Vec::new();
    for selector in selectors {
        let (path, content) = match selector {
            What::Cid(text) => (None, Some(find_pin(volume, text)?)),
            What::Path(path) => {
                let (ino, text) = resolve(volume, path)?;
                // This commits the file's pending writes.
                let info = volume.vfs.info(ino).map_err(|e| vfs_failure(e, &text))?;
                if info.inode.kind == FileKind::Directory {
                    let totals = directory_totals(volume, selector, progress)?;
                    pins.push(SelectedPin::directory(display_path(path), totals));
                    continue;
                }
                if info.inode.is_ignored {
                    pins.push(SelectedPin::empty(Some(display_path(path)), true));
                    continue;
                }
                (Some(path), info.inode.content.zip(info.content))
            }
        };

        let Some(content) = content else {
            // Empty and special files have no blocks to replicate.
            let path = path.map(|path| display_path(path));
            pins.push(SelectedPin::empty(path, false));
            continue;
        };
        for pin in volume.replicator.show_pins(&[content])? {
            pins.push(SelectedPin::Stored(Box::new(listed_pin(path.map(Vec::as_slice), &pin))));
        }
    }

    Ok(pins)
}
