//! `cairn gc` and `cairn trash`: on-demand garbage collection, and the restoration of deleted
//! files.

use std::cell::RefCell;
use std::time::Duration;

use crate::admin::error::{Error, failed, usage};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::content::Link;
use crate::metadata::{ContentRecord, CopyState, NewNode, SetAttributes};
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::operations::gc::{
    CollectGarbage, GcPass, GcReport, ListTrash, LocalGcPass, RestoreTrash, RestoredFile,
    TrashEntry, TrashPage,
};
use crate::replication::{CollectMode, Collected};
use crate::store::CollectReport;
use crate::types::{BackendId, Cid, FileKind, printable};
use crate::vfs::GraftContent;
use crate::volume::Volume;
use crate::volume::file_names::{DeletedFiles, find_deleted};
use crate::volume::lookup::{known_backend, split_path, vfs_failure};
use crate::volume::workers::backend_gc::report_pass;
use crate::volume::workers::local_gc::Collector;

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<CollectGarbage>(), register::<ListTrash>(), register::<RestoreTrash>()];

/// Maximum number of metadata rows scanned for one page of the trash.
const MAX_SCANNED_ROWS: usize = 10_000;

impl Operation for CollectGarbage {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<GcReport, Error> {
        gc(volume, &self, progress)
    }
}

/// Collects garbage in the requested location, or in all locations.
pub(crate) fn gc(
    volume: &Volume,
    request: &CollectGarbage,
    progress: Progress<'_>,
) -> Result<GcReport, Error> {
    let run = request.run;
    if run && volume.vfs.is_read_only() {
        let text =
            "cannot delete anything: the volume is mounted read-only; omit --run for a dry run";
        return Err(usage(text));
    }
    let ids = match &request.id {
        Some(id) if id == "local" => vec![BackendId::local()],
        Some(id) => vec![known_backend(volume, id)?],
        None => {
            let all = volume.registry.specs().into_iter().map(|spec| spec.id);
            std::iter::once(BackendId::local()).chain(all).collect()
        }
    };
    let (mut locations, progress) = (Vec::new(), RefCell::new(progress));
    for (done, id) in ids.iter().enumerate() {
        let report = |report: ProgressReport| (progress.borrow_mut())(report);
        let (done, total) = (done as u64, Some(ids.len() as u64));
        report(ProgressReport { what: "locations scanned".into(), done, total });
        let pass = if id.is_local() {
            collect_local(volume, run)
        } else {
            collect_backend(volume, id, request, &|counts| report(progress_of(id, counts)))
        };
        match pass {
            Ok(pass) => locations.push(pass),
            Err(error) if ids.len() == 1 => return Err(error),
            Err(error) => locations.push(GcPass::Failed {
                backend: id.to_string(),
                error: Failure::from(error).message,
            }),
        }
    }
    Ok(GcReport { dry_run: !run, grace_s: grace_s(volume, request), locations })
}

/// Reports the listing of a backend, and then the deletions there.
fn progress_of(id: &BackendId, counts: &Collected) -> ProgressReport {
    match counts.deleted_blocks {
        0 => ProgressReport {
            what: format!("blocks listed on {id}"),
            done: counts.listed_blocks,
            total: None,
        },
        done => ProgressReport {
            what: format!("blocks deleted from {id}"),
            done,
            total: Some(counts.due_blocks).filter(|due| *due >= done),
        },
    }
}

fn grace_s(volume: &Volume, request: &CollectGarbage) -> u64 {
    if request.no_grace { 0 } else { volume.upkeep.read().replication.collect_grace_s }
}

fn collect_local(volume: &Volume, run: bool) -> Result<GcPass, Error> {
    let collector = Collector::new(volume, volume.shutdown.clone());
    let (blocks, bytes) = collector.survey()?;
    let report = if run {
        collector.collect()?.ok_or_else(|| {
            let text =
                "an import or export is blocking garbage collection; try again when it finishes";
            Error::new(ErrorCode::Busy, text)
        })?
    } else {
        CollectReport::default()
    };
    let evicted = if run { crate::volume::workers::eviction::evict_now(volume)? } else { 0 };
    Ok(GcPass::Local(LocalGcPass {
        backend: "local".into(),
        evicted_bytes: evicted,
        dead_blocks: blocks,
        dead_bytes: bytes,
        due_blocks: blocks,
        due_bytes: bytes,
        deleted_blocks: report.blocks_removed,
        deleted_bytes: report.bytes_removed,
        more: report.more,
        retention_note: "garbage in the active pack is kept until the pack is full".into(),
    }))
}

fn collect_backend(
    volume: &Volume,
    id: &BackendId,
    request: &CollectGarbage,
    progress: &dyn Fn(&Collected),
) -> Result<GcPass, Error> {
    let CollectGarbage { run, no_grace, .. } = *request;
    let grace = Duration::from_secs(grace_s(volume, request));
    let mode = if run { CollectMode::Delete(grace) } else { CollectMode::Look(grace) };
    let collect = || volume.collector.collect_with_progress(id, mode, progress).map_err(failed);
    let mut report = collect()?;
    if no_grace && report.dead_blocks > report.due_blocks {
        // Blocks that this pass found dead for the first time need a second pass to be deleted.
        let first = report;
        report = collect()?;
        report.deleted_blocks += first.deleted_blocks;
        report.deleted_bytes += first.deleted_bytes;
        report.released_copies += first.released_copies;
    }
    if run {
        report_pass(&volume.events, id, &report);
    }
    Ok(GcPass::Backend { backend: id.to_string(), collected: report })
}

fn trash_entry(cid: &Cid, record: &ContentRecord, deleted: &DeletedFiles) -> TrashEntry {
    TrashEntry {
        path: deleted.paths.get(cid).cloned(),
        cid: cid.to_string(),
        size: record.size,
        copies: record.good_copies().map(|copy| copy.backend.to_string()).collect(),
        last_used_s: record.accessed_s,
        deleted_s: deleted.times.get(cid).copied().unwrap_or(record.accessed_s),
    }
}

impl Operation for ListTrash {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<TrashPage, Error> {
        let limit = self.limit;
        let mut after = self.after.as_deref().map(parse_cid).transpose()?;
        let (mut found, mut scanned) = (Vec::new(), 0);
        let more = loop {
            let page = volume.namespace.contents_page(after.as_ref(), 1000).map_err(failed)?;
            if page.is_empty() {
                break false;
            }
            scanned += page.len();
            for (cid, record) in page {
                after = Some(cid);
                if record.refs == 0 && record.good_copies().next().is_some() {
                    found.push((cid, record));
                }
                if found.len() >= limit {
                    break;
                }
            }
            if found.len() >= limit || scanned >= MAX_SCANNED_ROWS {
                break true;
            }
        };
        let next = after.filter(|_| more).map(|cid| cid.to_string());
        let roots = found.iter().map(|(cid, _)| *cid).collect();
        let deleted = find_deleted(&volume.dir.join("checkpoints"), &roots);
        let contents = found.iter().map(|(cid, record)| trash_entry(cid, record, &deleted));
        Ok(TrashPage { contents: contents.collect(), next })
    }
}

fn parse_cid(text: &str) -> Result<Cid, Error> {
    text.parse()
        .map_err(|error| usage(format!("`{}` is not a valid CID: {error}", printable(text))))
}

impl Operation for RestoreTrash {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<RestoredFile, Error> {
        let root = parse_cid(&self.cid)?;
        let record = volume.namespace.content(&root).map_err(failed)?;
        let record = record.filter(|record| record.good_copies().next().is_some());
        let record = record.ok_or_else(|| {
            let text = format!(
                "{root} is unknown or was already collected; `cairn trash ls` lists what can \
                     be restored"
            );
            Error::new(ErrorCode::NotFound, text)
        })?;
        let (mut parents, path) = split_path(&self.path)?;
        let name = parents
            .pop()
            .ok_or_else(|| usage("the destination must be a new path, not the root"))?;
        let parent = volume.vfs.resolve(&parents).map_err(|e| vfs_failure(e, &path))?;
        if volume.vfs.lookup(parent, &name).is_ok() {
            let text = format!("{path} already exists; choose a new path");
            return Err(usage(text));
        }
        // Block garbage collection until the pin has a file, and download all of its blocks first.
        let _hold = volume.store.hold();
        volume.replicator.fetch_all(&[root]).map_err(|error| {
            Error::new(ErrorCode::Damaged, format!("{root} is no longer complete: {error}"))
                .caused_by(error)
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
        let builder = volume.vfs.begin_making(parent, &name);
        builder
            .graft(parent, &name, &node, &times, &[], Some(content))
            .map_err(|e| vfs_failure(e, &path))?;
        drop(builder);
        volume.namespace.engine().persist().map_err(failed)?;
        let count_in =
            |state: CopyState| record.copies.iter().filter(move |c| c.state == state).count();
        Ok(RestoredFile {
            path,
            cid: root.to_string(),
            size: record.size,
            copies_elsewhere: count_in(CopyState::Verified) + count_in(CopyState::Claimed),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ReplicationConfig;
    use crate::volume::workers::backend_gc::interval_and_grace;

    #[test]
    fn backend_gc_is_enabled_by_default() {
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
