//! `cairn gc` and `cairn trash`: on-demand garbage collection, and the restoration of deleted
//! files.

use std::time::Duration;

use serde_json::{Value, json};

use crate::content::Link;
use crate::metadata::{ContentRecord, CopyState, NewNode, SetAttributes};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::ProgressReport;
use crate::replication::CollectMode;
use crate::store::CollectReport;
use crate::types::{BackendId, Cid, FileKind, printable};
use crate::vfs::GraftContent;
use crate::volume::Volume;
use crate::volume::lookup::{known_backend, split_path, vfs_failure};
use crate::volume::workers::backend_gc::report_pass;
use crate::volume::workers::local_gc::Collector;
/// Maximum number of metadata rows scanned for one page of the trash.
const MAX_SCANNED_ROWS: usize = 10_000;

/// Implements `cairn gc` for one location, or for all if `id` is `None`.
pub(crate) fn gc(
    volume: &Volume,
    id: Option<String>,
    (run, no_grace): (bool, bool),
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<Value, Failure> {
    if no_grace && !run {
        let text = "--no-grace says how blocks go: it needs --run, too";
        return Err(Failure::new(ErrorCode::Usage, text));
    }
    if run && volume.vfs.is_read_only() {
        let text = "the volume is mounted read-only: nothing is deleted; without --run it is \
                    looked at";
        return Err(Failure::new(ErrorCode::Usage, text));
    }
    let ids = match &id {
        Some(id) if id == "local" => vec![BackendId::local()],
        Some(id) => vec![known_backend(volume, id)?],
        None => {
            let all = volume.registry.specs().into_iter().map(|spec| spec.id);
            std::iter::once(BackendId::local()).chain(all).collect()
        }
    };
    let mut places = Vec::new();
    for (done, id) in ids.iter().enumerate() {
        let what = format!("looked at {id}");
        progress(ProgressReport { what, done: done as u64, total: Some(ids.len() as u64) });
        let found = if id.is_local() {
            collect_local(volume, run)
        } else {
            collect_backend(volume, id, (run, no_grace))
        };
        match found {
            Ok(value) => places.push(value),
            Err(failure) if ids.len() == 1 => return Err(failure),
            Err(failure) => places.push(json!({ "backend": id, "error": failure.message })),
        }
    }
    let grace_s = if no_grace { 0 } else { volume.upkeep.read().replication.collect_grace_s };
    Ok(json!({ "dry_run": !run, "grace_s": grace_s, "places": places }))
}

fn collect_local(volume: &Volume, run: bool) -> Result<Value, Failure> {
    let collector = Collector::new(volume, volume.shutdown.clone());
    let (blocks, bytes) = collector.survey()?;
    let report = if run {
        collector.collect()?.ok_or_else(|| {
            let text = "an import or export holds everything here; try again after it";
            Failure::new(ErrorCode::Busy, text)
        })?
    } else {
        CollectReport::default()
    };
    let evicted = if run { crate::volume::workers::eviction::evict_now(volume)? } else { 0 };
    Ok(json!({
        "backend": "local", "evicted_bytes": evicted, "dead_blocks": blocks, "dead_bytes": bytes,
        "due_blocks": blocks, "due_bytes": bytes,
        "deleted_blocks": report.blocks_removed, "deleted_bytes": report.bytes_removed,
        "more": report.more,
        "stays": "what lies in the pack that is being written stays until it is full",
    }))
}

fn collect_backend(
    volume: &Volume,
    id: &BackendId,
    (run, no_grace): (bool, bool),
) -> Result<Value, Failure> {
    let grace_s = if no_grace { 0 } else { volume.upkeep.read().replication.collect_grace_s };
    let grace = Duration::from_secs(grace_s);
    let mode = if run { CollectMode::Delete(grace) } else { CollectMode::Look(grace) };
    let mut report = volume.collector.collect(id, mode).map_err(failed)?;
    if no_grace && report.dead_blocks > report.due_blocks {
        // Blocks that this pass found dead for the first time need a second pass to be deleted.
        let first = report;
        report = volume.collector.collect(id, mode).map_err(failed)?;
        report.deleted_blocks += first.deleted_blocks;
        report.deleted_bytes += first.deleted_bytes;
        report.released_copies += first.released_copies;
    }
    if run {
        report_pass(&volume.events, id, &report);
    }
    let mut value = serde_json::to_value(&report).map_err(failed)?;
    value["backend"] = json!(id);
    Ok(value)
}

pub(crate) fn entry(cid: &Cid, record: &ContentRecord) -> Value {
    let at: Vec<&BackendId> = record.good_copies().map(|copy| &copy.backend).collect();
    json!({
        "cid": cid.to_string(), "size": record.size, "copies": at,
        "last_used_s": record.accessed_s,
    })
}

/// Implements `cairn trash ls`: returns a page of unreferenced pins in CID order.
pub(crate) fn trash_list(
    volume: &Volume,
    after: Option<String>,
    limit: usize,
) -> Result<Value, Failure> {
    let mut after = after.as_deref().map(parse).transpose()?;
    let (mut found, mut looked_at) = (Vec::new(), 0);
    let more = loop {
        let page = volume.namespace.contents_page(after.as_ref(), 1000).map_err(failed)?;
        if page.is_empty() {
            break false;
        }
        looked_at += page.len();
        for (cid, record) in page {
            after = Some(cid);
            if record.refs == 0 && record.good_copies().next().is_some() {
                found.push(entry(&cid, &record));
            }
            if found.len() >= limit {
                break;
            }
        }
        if found.len() >= limit || looked_at >= MAX_SCANNED_ROWS {
            break true;
        }
    };
    let next = after.filter(|_| more).map(|cid| cid.to_string());
    Ok(json!({ "contents": found, "next": next }))
}

fn parse(text: &str) -> Result<Cid, Failure> {
    text.parse().map_err(|error| {
        Failure::new(ErrorCode::Usage, format!("`{}` is no CID: {error}", printable(text)))
    })
}

/// Implements `cairn trash restore`: creates a file from an unreferenced pin.
pub(crate) fn trash_restore(volume: &Volume, cid: &str, path: &[u8]) -> Result<Value, Failure> {
    let root = parse(cid)?;
    let record = volume.namespace.content(&root).map_err(failed)?;
    let record = record.filter(|record| record.good_copies().next().is_some());
    let record = record.ok_or_else(|| {
        let text = format!("{root} is not known here (any more); `cairn trash ls` shows what is");
        Failure::new(ErrorCode::NotFound, text)
    })?;
    let (mut parents, what) = split_path(path)?;
    let name = parents
        .pop()
        .ok_or_else(|| Failure::new(ErrorCode::Usage, "a file needs a new name, not the root"))?;
    let parent = volume.vfs.resolve(&parents).map_err(|e| vfs_failure(e, &what))?;
    if volume.vfs.lookup(parent, &name).is_ok() {
        let text = format!("{what} exists already: name a path that does not");
        return Err(Failure::new(ErrorCode::Usage, text));
    }
    // Block garbage collection until the pin has a file, and download all of its blocks first.
    let _hold = volume.store.hold();
    volume.replicator.fetch_all(&[root]).map_err(|error| {
        Failure::new(ErrorCode::Damaged, format!("{root} is not whole any more: {error}"))
    })?;
    let now = volume.clock.now();
    let node = NewNode {
        kind: FileKind::File,
        // The trash does not record who could read the file.
        mode: 0o600,
        umask: None,
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
        rdev: 0,
        target: Vec::new(),
        now,
    };
    let content = GraftContent {
        link: Link { cid: root, size: record.size, tsize: record.tsize },
        blocks: record.blocks,
        profile: if record.profile == volume.identity.profile {
            String::new()
        } else {
            record.profile.clone()
        },
    };
    let times = SetAttributes::default();
    let making = volume.vfs.begin_making(parent, &name);
    making
        .graft(parent, &name, &node, &times, &[], Some(content))
        .map_err(|e| vfs_failure(e, &what))?;
    drop(making);
    volume.namespace.engine().persist().map_err(failed)?;
    let count_in =
        |state: CopyState| record.copies.iter().filter(move |c| c.state == state).count();
    Ok(json!({
        "path": what, "cid": root.to_string(), "size": record.size,
        "copies_elsewhere": count_in(CopyState::Verified) + count_in(CopyState::Claimed),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ReplicationConfig;
    use crate::volume::workers::backend_gc::interval_and_grace;

    #[test]
    fn backends_are_collected_by_themselves_unless_the_user_says_otherwise() {
        let day = Duration::from_hours(24);
        let config = ReplicationConfig::default();
        assert_eq!(interval_and_grace(&config), Some((day, day)));
        assert_eq!(
            interval_and_grace(&ReplicationConfig { automatic: false, ..config.clone() }),
            None
        );
        assert_eq!(
            interval_and_grace(&ReplicationConfig { collect_interval_s: 0, ..config }),
            None
        );
    }
}
