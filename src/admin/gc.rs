//! `cairn gc`: on-demand garbage collection.
//!
//! The command removes expired restore points, and then runs one pass in each location: the local
//! store and the backends. Without `--run`, it only reports what could be deleted.
//!
//! A backend that lacks some current files keeps its last whole state. That data is not garbage
//! unless the request abandons it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use cairnfs_base::types::error::{Result, busy, failed, usage};
use cairnfs_base::types::{BackendId, counted};
use cairnfs_metadata::{EventKind, RestorePoint};
use cairnfs_replication::{CollectMode, CollectSetting, Collected, Retention};
use cairnfs_store::{CollectReport, space_reserve};
use cairnfs_volume::lookup::known_backend;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::gc::{CollectGarbage, GcPass, GcReport, LocalGcPass};
use cairnfs_volume::workers::backend_gc::report_pass;
use cairnfs_volume::workers::local_gc::Collector;
use cairnfs_volume::workers::recovery_check::RecoveryCheck;
use cairnfs_volume::workers::restore_points::RestorePointKeeper;
use cairnfs_volume::{Volume, record_event};

use crate::backend::other_keys::OtherKeys;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<CollectGarbage>()];

impl Operation for CollectGarbage {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<GcReport> {
        gc(volume, &self, progress)
    }
}

/// Collects garbage in the requested location, or in all locations.
pub fn gc(volume: &Volume, request: &CollectGarbage, progress: Progress<'_>) -> Result<GcReport> {
    let run = request.run;
    if run && volume.vfs.is_read_only() {
        let text =
            "cannot delete anything: the volume is mounted read-only; omit --run for a dry run";
        return Err(usage(text));
    }

    let ids = selected_locations(volume, request.id.as_deref())?;
    // With `--auth`, the backend uses the given credentials until this guard is dropped.
    let _other_keys = match (request.auth.as_deref(), ids.first()) {
        (Some(source), Some(id)) => Some(OtherKeys::install(volume, id, source)?),
        _ => None,
    };

    if run {
        // A pass writes a checkpoint before it frees anything, so a full disk needs the reserve.
        space_reserve(volume.store.root()).release_if_full();
    }

    // Lets metadata commits use the disk space that is reserved for deletions.
    let _reclaiming = run.then(|| volume.namespace.engine().reclaiming());
    let removed_restore_points = release_restore_points(volume, &ids, request)?;
    let locations = collect_locations(volume, &ids, request, progress)?;
    Ok(GcReport {
        dry_run: !run,
        grace_s: grace_s(volume, request),
        unfinished: describe_unfinished(&locations, run),
        locations,
        removed_restore_points,
        kept_holds: if request.abandon_whole { held_point_names(volume) } else { Vec::new() },
        kept_for_whole_state: kept_for_whole_states(volume, &ids)?,
    })
}

/// Describes the part of the job that `passes` have left undone. Blocks that wait for the end of
/// their grace period are not such a part.
fn describe_unfinished(passes: &[GcPass], run: bool) -> Option<String> {
    let mut skipped = 0;
    let mut with_more = Vec::new();
    for pass in passes {
        match pass {
            GcPass::Failed { exempt, .. } => skipped += u64::from(!exempt),
            GcPass::Local(LocalGcPass { backend, more: true, .. })
            | GcPass::Backend { backend, collected: Collected { more: true, .. } } => {
                with_more.push(backend.as_str());
            }
            GcPass::Local(_) | GcPass::Backend { .. } => {}
        }
    }

    let mut problems = Vec::new();
    if skipped > 0 {
        problems
            .push(format!("{} could not be scanned", counted(skipped, "location", "locations")));
    }
    if run && !with_more.is_empty() {
        problems.push(format!("the collection has not finished on {}", with_more.join(", ")));
    }
    (!problems.is_empty()).then(|| problems.join("; "))
}

/// Removes the restore points that no longer need to be kept, so that their data becomes garbage.
/// Returns the number of those that were removed before their expiry.
fn release_restore_points(
    volume: &Volume,
    ids: &[BackendId],
    request: &CollectGarbage,
) -> Result<u64> {
    // A restore point in progress is completed first, so that `--no-grace` removes it too.
    volume.vfs.finish_restore_point()?;
    let keeper = RestorePointKeeper::new(volume);
    if request.abandon_whole {
        abandon_whole_points(volume, ids)?;
    }

    if request.run {
        keeper.end_whole_points_if_off()?;
        volume.advance_whole_points();
    }

    let removed_count = remove_unexpired_points(&keeper, request)?;
    if request.run {
        keeper.remove_expired()?;
        keeper.sweep()?;
    }

    if request.abandon_whole {
        let retention = Retention::new(&volume.namespace, volume.registry.locations());
        ids.iter().try_for_each(|id| retention.abandon_earlier_versions(id))?;
    }
    Ok(removed_count)
}

/// With `--no-grace`, removes the restore points that have not expired, and returns their number.
fn remove_unexpired_points(keeper: &RestorePointKeeper, request: &CollectGarbage) -> Result<u64> {
    if !request.no_grace {
        Ok(0)
    } else if request.abandon_whole {
        // A mass change may have filled the backend, so the point before it must stay.
        keeper.remove_all_but_holds()
    } else {
        keeper.remove_all()
    }
}

/// Returns the location that the user has named, or else the local store and all backends.
fn selected_locations(volume: &Volume, id: Option<&str>) -> Result<Vec<BackendId>> {
    Ok(match id {
        Some("local") => vec![BackendId::local()],
        Some(id) => vec![known_backend(volume, id)?],
        None => {
            let backends = volume.registry.specs().into_iter().map(|spec| spec.id);
            // An unplugged disk is collected when it returns.
            let attached = backends.filter(|id| !volume.registry.is_unplugged(id));
            std::iter::once(BackendId::local()).chain(attached).collect()
        }
    })
}

/// Runs one pass in each location. Among several locations, a failed pass is reported as such and
/// does not stop the others.
fn collect_locations(
    volume: &Volume,
    ids: &[BackendId],
    request: &CollectGarbage,
    progress: Progress<'_>,
) -> Result<Vec<GcPass>> {
    let mut passes = Vec::new();
    let progress = RefCell::new(progress);
    for (done, id) in ids.iter().enumerate() {
        let report_progress = |report: ProgressReport| (progress.borrow_mut())(report);
        let done = done as u64;
        let total = Some(ids.len() as u64);
        report_progress(ProgressReport { what: "locations scanned".into(), done, total });
        let pass = if id.is_local() {
            collect_local(volume, request.run)
        } else {
            let pass = collect_backend(volume, id, request, &|counts| {
                report_progress(backend_progress(id, counts));
            });
            if request.run {
                RecoveryCheck::new(volume).run(id);
            }
            pass
        };

        match pass {
            Ok(pass) => passes.push(pass),
            Err(error) if ids.len() == 1 => return Err(error),
            Err(error) => passes.push(GcPass::Failed {
                backend: id.to_string(),
                error: error.to_string(),
                exempt: is_exempt(volume, id),
            }),
        }
    }

    Ok(passes)
}

/// Returns whether a backend is not expected to be collected: it has `collect=0`, its owner has
/// made it read-only, its kind cannot list or delete blocks, or it is a disk that may be unplugged.
fn is_exempt(volume: &Volume, id: &BackendId) -> bool {
    let registry = &volume.registry;
    let is_set_aside = registry
        .statuses()
        .iter()
        .any(|status| status.id == *id && (status.read_only || !status.settings.collect));
    let has_read_only_url =
        registry.specs().iter().any(|spec| spec.id == *id && spec.is_read_only());
    let is_incapable = registry.get(id).is_some_and(|backend| {
        let capabilities = backend.capabilities();
        !capabilities.list || !capabilities.delete
    });
    is_set_aside || has_read_only_url || is_incapable || registry.is_unplugged(id)
}

/// Returns, for each backend that lacks some files, the bytes of earlier versions that it keeps
/// because they belong to the last state of the volume that it has completely.
fn kept_for_whole_states(volume: &Volume, ids: &[BackendId]) -> Result<BTreeMap<String, u64>> {
    let mut bytes_by_backend = BTreeMap::new();
    for id in ids.iter().filter(|id| !volume.whole_points.has_caught_up(id)) {
        let bytes = volume.whole_points.superseded_bytes(id)?;
        if bytes > 0 {
            bytes_by_backend.insert(id.to_string(), bytes);
        }
    }
    Ok(bytes_by_backend)
}

/// Returns the names of the restore points that are currently held.
fn held_point_names(volume: &Volume) -> Vec<String> {
    let points = volume.namespace.points.list();
    let now_s = points.clock.seconds();
    points.all.iter().filter(|point| point.is_kept(now_s)).map(RestorePoint::name).collect()
}

/// Abandons the last state of the volume that each of these backends has completely, so that the
/// data which only that state needs can be deleted.
fn abandon_whole_points(volume: &Volume, ids: &[BackendId]) -> Result<()> {
    for id in ids {
        if id.is_local() {
            return Err(usage("only a backend has a whole state; name one with --backend"));
        }
        if volume.whole_points.abandon(id)? {
            let detail = "its last whole state was abandoned";
            record_event(volume, EventKind::SettingChanged, id.as_str(), detail);
        }
    }

    Ok(())
}

/// Returns the progress of a backend pass: the blocks listed, or the blocks deleted once deletion
/// has begun.
fn backend_progress(id: &BackendId, counts: &Collected) -> ProgressReport {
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

/// Returns how long a block must have been garbage before a backend deletes it, in seconds.
fn grace_s(volume: &Volume, request: &CollectGarbage) -> u64 {
    if request.no_grace { 0 } else { volume.runtime_settings.read().replication.collect_grace_s }
}

/// Runs a local pass, and repeats it if it has left work, or if a new restore point has suspended
/// it. Blocking new restore points instead would leave the changes that are made during a long pass
/// unprotected.
fn collect_local_with_retries(volume: &Volume, collector: &Collector) -> Result<CollectReport> {
    const MAX_ATTEMPTS: u32 = 64;
    const SUSPENSION_PAUSE: Duration = Duration::from_millis(500);
    let newest_point = || volume.namespace.points.list().newest().map(|point| point.number);

    let mut total: Option<CollectReport> = None;
    for _ in 0..MAX_ATTEMPTS {
        let point_before = newest_point();
        volume.vfs.finish_restore_point()?;
        if let Some(pass) = collector.collect()? {
            total = Some(total.unwrap_or_default().followed_by(pass));
            if pass.more {
                // A pack that this pass has closed can be collected only once it is durable.
                volume.store.sync_appended()?;
                continue;
            }
            break;
        }

        volume.vfs.finish_restore_point()?;
        if newest_point() != point_before {
            continue;
        }

        // Work that has begun is resumed once whatever has interrupted it is over.
        if total.is_none() || volume.shutdown.wait(SUSPENSION_PAUSE) {
            break;
        }
    }

    total.ok_or_else(|| {
        busy("an import or export is blocking garbage collection; try again when it finishes")
    })
}

/// Measures the garbage in the local store. With `run`, also deletes it and trims the cache.
fn collect_local(volume: &Volume, run: bool) -> Result<GcPass> {
    let collector = Collector::new(volume, volume.shutdown.clone());
    let (blocks, bytes) = collector.survey()?;
    let report = if run {
        collect_local_with_retries(volume, &collector)?
    } else {
        CollectReport::default()
    };
    let evicted_bytes = if run { cairnfs_volume::workers::eviction::evict_now(volume)? } else { 0 };
    Ok(GcPass::Local(LocalGcPass {
        backend: "local".into(),
        evicted_bytes,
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

/// Measures the garbage on a backend, and deletes what is due unless the request is a dry run.
fn collect_backend(
    volume: &Volume,
    id: &BackendId,
    request: &CollectGarbage,
    progress: &dyn Fn(&Collected),
) -> Result<GcPass> {
    let CollectGarbage { run, no_grace, .. } = *request;
    let grace = Duration::from_secs(grace_s(volume, request));
    let mode = if run { CollectMode::Delete(grace) } else { CollectMode::Look(grace) };
    let has_other_keys = request.auth.is_some();
    let setting = if has_other_keys { CollectSetting::Ignore } else { CollectSetting::Obey };
    let collect =
        || volume.collector.collect_with_progress(id, mode, setting, progress).map_err(failed);

    let mut report = collect()?;
    if no_grace && report.dead_blocks > report.due_blocks {
        // Blocks that this pass found dead for the first time need a second pass to be deleted.
        let first_pass = report;
        report = collect()?;
        report.deleted_blocks += first_pass.deleted_blocks;
        report.deleted_bytes += first_pass.deleted_bytes;
        report.released_copies += first_pass.released_copies;
    }

    if run {
        report_pass(&volume.events, id, &report);
    }

    if has_other_keys {
        volume.collector.retire_journal(id)?;
    }
    Ok(GcPass::Backend { backend: id.to_string(), collected: report })
}

#[cfg(test)]
mod tests {
    use cairnfs_volume::config::ReplicationConfig;
    use cairnfs_volume::workers::backend_gc::interval_and_grace;

    use super::*;

    #[test]
    fn only_a_run_that_leaves_work_is_unfinished() {
        let pass = |more| GcPass::Backend {
            backend: "b".into(),
            collected: Collected { dead_blocks: 1, more, ..Collected::default() },
        };
        assert_eq!(describe_unfinished(&[pass(false)], true), None);
        assert_eq!(describe_unfinished(&[pass(true)], false), None);
        let text = describe_unfinished(&[pass(true)], true).unwrap();
        assert_eq!(text, "the collection has not finished on b");
    }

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
