//! `cairn info`, `cid` and `sync`.

use serde_json::{Value, json};

use crate::protocol::failure::{Failure, failed};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::replication::WriteResult;
use crate::types::FileKind;
use crate::volume::Volume;
use crate::volume::lookup::{resolve, vfs_failure};

pub(crate) fn info(volume: &Volume, path: &[u8]) -> Result<Value, Failure> {
    let (ino, what) = resolve(volume, path)?;
    let info = volume.vfs.info(ino).map_err(|e| vfs_failure(e, &what))?;
    let directory = info.inode.kind == FileKind::Directory;
    let copies: Vec<Value> = info
        .content
        .iter()
        .flat_map(|content| &content.copies)
        .map(|copy| {
            let at = humantime::format_rfc3339_seconds(copy.at.to_system()).to_string();
            json!({ "backend": copy.backend, "state": copy.state, "time": at, "method": copy.method })
        })
        .collect();
    let pin: Vec<_> = info.content.iter().map(|content| (info.link.cid, content.clone())).collect();
    let shown = volume.replicator.show_pins(&pin).map_err(failed)?;
    Ok(json!({
        "status": shown.first().map(|shown| shown.status),
        "path": what, "inode": ino, "kind": info.inode.kind, "cid": info.link.cid.to_string(),
        "size": info.inode.size,
        "blocks": info.content.as_ref().map_or(u64::from(!directory), |content| content.blocks),
        "dag_bytes": info.link.tsize,
        "pin": info.content.as_ref().map(|content| content.pin),
        "policy": info.policy.to_string(),
        "copies": copies,
    }))
}

pub(crate) fn sync(volume: &Volume, path: &[u8], progress: Progress<'_>) -> Result<Value, Failure> {
    let (ino, what) = resolve(volume, path)?;
    let reached = volume
        .vfs
        .sync(ino, &mut |done, total| {
            progress(ProgressReport { what: "files".into(), done, total: Some(total) });
        })
        .map_err(|e| vfs_failure(e, &what))?;
    if matches!(reached, WriteResult::BelowQuorum | WriteResult::NoReplication) {
        let policy = volume.vfs.policy_of(ino).map_err(|e| vfs_failure(e, &what))?;
        let local_counts = !volume.registry.is_local_cache();
        let wanted = policy.copies_to_wait_for(usize::from(policy.target), local_counts);
        if wanted > usize::from(local_counts) {
            // The client turns this message into an error.
            let text = format!(
                "{what}: the level {} is not reached yet; everything is durable locally and queued (`cairn status` shows which backend is missing)",
                policy.level.as_str()
            );
            return Ok(json!({ "path": what, "result": reached, "waits": text }));
        }
    }
    Ok(json!({ "path": what, "result": reached, "waits": null }))
}
