//! `cairn pin status`: the replicas of the named pins, or totals for the volume.

use serde_json::{Value, json};

use super::format::{display_path, pin_json};
use super::select::find_pin;
use crate::protocol::failure::{Failure, failed, usage};
use crate::protocol::operations::pins::What;
use crate::types::FileKind;
use crate::volume::Volume;
use crate::volume::lookup::{resolve, vfs_failure};

/// Returns the volume's pin totals from counters, without reading any pin.
pub(super) fn totals(volume: &Volume) -> Value {
    let stats = volume.namespace.stats();
    let [below_min, below_target, at_target, over_max] = stats.pins_by_state;
    let backends: Vec<Value> = stats
        .backends
        .iter()
        .map(|(id, (copies, bytes))| json!({ "id": id, "copies": copies, "bytes": bytes }))
        .collect();
    json!({
        "pins": {
            "total": stats.pins, "below_min": below_min, "below_target": below_target,
            "at_target": at_target, "over_max": over_max, "claimed": stats.unverified,
            "corrupt": stats.corrupt, "lost": stats.lost,
        },
        "copies": volume.registry.fleet().read().places().count(&stats),
        "backends": backends,
        "queue": {
            "pending": stats.queued, "failed": stats.failed,
            "paused": volume.registry.fleet().read().is_paused(),
        },
    })
}

pub(super) fn status(volume: &Volume, of: &[What]) -> Result<Value, Failure> {
    let mut pins = Vec::new();
    for what in of {
        let (path, content) = match what {
            What::Cid(text) => (None, Some(find_pin(volume, text)?)),
            What::Path(path) => {
                let (ino, text) = resolve(volume, path)?;
                // This commits the file's pending writes.
                let info = volume.vfs.info(ino).map_err(|e| vfs_failure(e, &text))?;
                if info.inode.kind == FileKind::Directory {
                    return Err(usage(format!(
                        "{text} is a directory; `cairn pin ls --prefix` lists what is below it"
                    )));
                }
                (Some(path), info.content.map(|record| (info.link.cid, record)))
            }
        };
        let Some(content) = content else {
            // Empty and special files have no blocks to replicate.
            let path = path.map(|path| display_path(path));
            pins.push(json!({ "path": path, "cid": null, "copies": [], "missing": "" }));
            continue;
        };
        for pin in volume.replicator.show_pins(&[content]).map_err(failed)? {
            pins.push(pin_json(path.map(Vec::as_slice), &pin)?);
        }
    }
    Ok(json!({ "pins": pins }))
}
