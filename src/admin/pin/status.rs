//! `cairn pin status`: the replicas of the named pins, or totals for the volume.

use super::format::{display_path, fill_paths, listed_pin};
use super::select::find_pin;
use crate::admin::error::{Error, failed, usage};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::protocol::operations::pins::{
    BackendTotals, GetPinStatus, PinStatus, PinTotals, PinsByState, QueueTotals, ReplicasByState,
    SelectedPin, What,
};
use crate::replication::machine::CopyCounts;
use crate::types::FileKind;
use crate::volume::Volume;
use crate::volume::lookup::{resolve, vfs_failure};

pub(crate) const OPERATIONS: &[Registered] = &[register::<GetPinStatus>()];

impl Operation for GetPinStatus {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<PinStatus, Error> {
        if self.of.is_empty() {
            return Ok(PinStatus::Totals(totals(volume)));
        }
        let mut pins = status(volume, &self.of)?;
        let stored = pins.iter_mut().filter_map(|pin| match pin {
            SelectedPin::Stored(pin) => Some(&mut **pin),
            SelectedPin::Empty { .. } => None,
        });
        fill_paths(volume, stored)?;
        Ok(PinStatus::Selected { pins })
    }
}

/// Returns the volume's pin totals from counters, without reading any pin.
fn totals(volume: &Volume) -> PinTotals {
    let stats = volume.namespace.stats();
    let [below_min, below_target, at_target, over_max] = stats.pins_by_state;
    let CopyCounts { verified, claimed, stale, draining } =
        volume.registry.fleet().read().places().count(&stats);
    let paused = volume.registry.fleet().read().is_paused();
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

fn status(volume: &Volume, of: &[What]) -> Result<Vec<SelectedPin>, Error> {
    let mut pins = Vec::new();
    for selector in of {
        let (path, content) = match selector {
            What::Cid(text) => (None, Some(find_pin(volume, text)?)),
            What::Path(path) => {
                let (ino, text) = resolve(volume, path)?;
                // This commits the file's pending writes.
                let info = volume.vfs.info(ino).map_err(|e| vfs_failure(e, &text))?;
                if info.inode.kind == FileKind::Directory {
                    return Err(usage(format!(
                        "{text} is a directory; `cairn pin ls --prefix` lists the files below it"
                    )));
                }
                (Some(path), info.content.map(|record| (info.link.cid, record)))
            }
        };
        let Some(content) = content else {
            // Empty and special files have no blocks to replicate.
            let path = path.map(|path| display_path(path));
            pins.push(SelectedPin::empty(path));
            continue;
        };
        for pin in volume.replicator.show_pins(&[content]).map_err(failed)? {
            pins.push(SelectedPin::Stored(Box::new(listed_pin(path.map(Vec::as_slice), &pin))));
        }
    }
    Ok(pins)
}
