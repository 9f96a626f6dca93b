//! Two maintenance operations: writing a checkpoint of the metadata (`cairn checkpoint`), and
//! downloading every file into the local store.
//!
//! The download goes through all pins. It continues past a pin that has no intact copy, and reports
//! all such pins at the end.

use std::time::Duration;

use cairnfs_base::types::error::{Error, ErrorCode, Result, damaged, failed, usage};
use cairnfs_base::types::{BackendId, Cid, counted};
use cairnfs_replication::{
    BackendState, CheckpointStatus, LossList, ReplicationError, list_not_downloaded,
};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::withheld_backends;
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::maintenance::{FetchAll, Fetched, WriteCheckpoint};
use cairnfs_volume::protocol::progress_label::waiting_label;

use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<FetchAll>(), register::<WriteCheckpoint>()];

/// Number of pins that are read from the metadata at a time, to add up their sizes.
const SIZING_PAGE_PINS: usize = 1024;
/// Number of pins that are read from the metadata at a time, to download them.
const FETCH_PAGE_PINS: usize = 256;
/// Number of pins that are downloaded between two progress reports.
const PINS_PER_REPORT: usize = 32;
/// The wait for a scheduled checkpoint times out after two intervals plus this margin.
const CHECKPOINT_WAIT_MARGIN: Duration = Duration::from_mins(1);

/// Returns the total size of the referenced pins, in which files with equal content count once.
fn referenced_bytes(volume: &Volume) -> Result<u64> {
    let mut after = None;
    let mut bytes = 0;
    loop {
        let page = volume.namespace.contents_page(after.as_ref(), SIZING_PAGE_PINS)?;
        let Some((last, _)) = page.last() else { return Ok(bytes) };
        after = Some(*last);
        let referenced = page.iter().filter(|(_, record)| record.is_pin());
        bytes = referenced.map(|(_, record)| record.size).fold(bytes, u64::saturating_add);
    }
}

/// The pins that could not be downloaded.
#[derive(Default)]
struct FetchFailures {
    count: u64,
    /// The roots of the first of them, whose paths the error message lists.
    examples: Vec<Cid>,
    first_error: Option<ReplicationError>,
}

impl FetchFailures {
    const MAX_EXAMPLES: usize = 100;

    /// Adds those of `roots` that the local store still lacks.
    fn add(&mut self, volume: &Volume, roots: &[Cid], error: ReplicationError) -> Result<()> {
        self.first_error.get_or_insert(error);
        for root in roots {
            let record = volume.namespace.content(root)?;
            let is_missing = record.is_some_and(|record| !record.is_here());
            if !is_missing {
                continue;
            }

            self.count += 1;
            if self.examples.len() < Self::MAX_EXAMPLES {
                self.examples.push(*root);
            }
        }

        Ok(())
    }

    /// Fails with a message that names the affected files, if any download failed.
    fn into_result(self, volume: &Volume) -> Result<()> {
        let Some(error) = self.first_error else { return Ok(()) };
        let mut paths: Vec<_> = volume.paths.paths(self.examples)?.into_values().collect();
        paths.sort();

        let mut losses = LossList::of_volume(&volume.dir);
        let missing_files = list_not_downloaded(&volume.namespace, &mut losses)?;
        losses.finish()?;

        // Either count can be the larger one: several files may share a pin, and a pin may be used
        // only by snapshots.
        let count = missing_files.max(self.count);
        if count > paths.len() as u64 {
            paths.push(match missing_files {
                0 => "...".to_owned(),
                _ => format!("and more; see {}", LossList::path_in(&volume.dir).display()),
            });
        }
        let files = counted(count, "file has", "files have");
        let text = format!("{files} no reachable intact copy ({}): {error}", paths.join(", "));

        // An unreachable backend may have intact copies, so the files do not count as damaged yet.
        let statuses = volume.registry.statuses();
        let is_any_backend_down =
            statuses.iter().any(|backend| backend.state == BackendState::Down);
        Err(if is_any_backend_down { failed(text) } else { damaged(text) })
    }
}

impl Operation for FetchAll {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<Fetched> {
        if volume.registry.is_local_cache() {
            let text = "the local store is a cache and does not keep every file; make it a \
                 replica (`cairn mount --local-role replica`) to fetch them all";
            return Err(usage(text));
        }

        let _hold = volume.store.hold();
        let total = Some(referenced_bytes(volume)?);
        let mut after = None;
        let mut contents = 0u64;
        let mut blocks = 0u64;
        let mut done_bytes = 0;
        let mut failures = FetchFailures::default();
        loop {
            let page = volume.namespace.contents_page(after.as_ref(), FETCH_PAGE_PINS)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            let referenced: Vec<_> = page.iter().filter(|(_, record)| record.is_pin()).collect();
            for chunk in referenced.chunks(PINS_PER_REPORT) {
                let roots: Vec<Cid> = chunk.iter().map(|(root, _)| *root).collect();
                match volume.replicator.fetch_all(&roots) {
                    Ok(count) => blocks += count,
                    Err(error @ ReplicationError::NoGoodCopy { .. }) => {
                        failures.add(volume, &roots, error)?;
                    }
                    Err(error) => return Err(failed(error)),
                }

                contents += roots.len() as u64;
                done_bytes = chunk
                    .iter()
                    .map(|(_, record)| record.size)
                    .fold(done_bytes, u64::saturating_add);
                progress(ProgressReport {
                    what: "bytes downloaded".into(),
                    done: done_bytes,
                    total,
                });
            }
        }

        failures.into_result(volume).map(|()| Fetched { contents, blocks })
    }
}

impl Operation for WriteCheckpoint {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<CheckpointStatus> {
        // An offline command closes the volume right away, so it cannot wait for the interval.
        let is_immediate = self.now || self.base || !volume.is_served();
        volume.vfs.commit_all()?;
        if is_immediate {
            let status = volume.checkpointer.checkpoint(self.base)?;
            return require_backend(volume, status);
        }

        let interval_s = volume.config.checkpoint.delta_interval_s.max(1);
        progress(ProgressReport {
            what: waiting_label("the next scheduled checkpoint; --now writes one immediately"),
            done: 0,
            total: None,
        });

        let deadline = Duration::from_secs(interval_s) * 2 + CHECKPOINT_WAIT_MARGIN;
        let status = volume.checkpointer.wait_for_regular(deadline)?;
        let status = status.ok_or_else(|| {
            failed("timed out waiting for the scheduled checkpoint; see the log, or use --now")
        })?;
        require_backend(volume, status)
    }
}

/// Fails if no backend has the checkpoint or can get it, because of fencing, an outage or a
/// withheld backend.
fn require_backend(volume: &Volume, status: CheckpointStatus) -> Result<CheckpointStatus> {
    let mut causes = status.refused.clone();
    if causes.is_empty() && status.places.iter().all(BackendId::is_local) {
        // A backend may have returned since its last probe.
        volume.replicator.probe_unreachable();
        causes = describe_outage(volume);
    }

    if causes.is_empty() {
        return Ok(status);
    }
    let text = format!("the checkpoint is only on this machine; {}", causes.join("; "));
    Err(Error::new(ErrorCode::Degraded, text))
}

/// Describes the backends that are down or withheld, unless another one takes writes. An unplugged
/// removable disk is no outage.
fn describe_outage(volume: &Volume) -> Vec<String> {
    let locations = volume.registry.locations();
    let backends = || locations.all.iter().filter(|location| !location.id.is_local());
    if volume.registry.is_passive() || backends().any(|backend| backend.available) {
        return Vec::new();
    }

    let withheld = withheld_backends(volume);
    backends()
        .filter(|backend| backend.state == BackendState::Down)
        .filter(|backend| !volume.registry.is_unplugged(&backend.id))
        .map(|backend| format!("{}: unreachable", backend.id))
        .chain(withheld.iter().map(|backend| backend.as_cause(&volume.dir)))
        .collect()
}
