//! `cairn checkpoint`, and fetching every file into the local store.

use std::time::Duration;

use serde_json::{Value, json};

use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::types::Cid;
use crate::volume::Volume;

pub(crate) fn fetch_all(volume: &Volume, progress: Progress<'_>) -> Result<Value, Failure> {
    if volume.registry.is_local_cache() {
        let text = "the local store is a cache, which does not keep all contents: make it a \
                    replica (`cairn mount --local-role replica`), and they are brought";
        return Err(Failure::new(ErrorCode::Usage, text));
    }
    let _hold = volume.store.hold();
    let total = volume.namespace.stats().pins;
    let (mut after, mut contents, mut blocks) = (None, 0u64, 0u64);
    loop {
        let page = volume.namespace.contents_page(after.as_ref(), 256).map_err(failed)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        let used = page.iter().filter(|(_, record)| record.refs > 0);
        let roots: Vec<Cid> = used.map(|(root, _)| *root).collect();
        // Fetch in chunks to report progress.
        for roots in roots.chunks(32) {
            blocks += volume.replicator.fetch_all(roots).map_err(failed)?;
            contents += roots.len() as u64;
            let report =
                ProgressReport { what: "contents".into(), done: contents, total: Some(total) };
            progress(report);
        }
    }
    Ok(json!({ "contents": contents, "blocks": blocks }))
}

/// Writes a checkpoint immediately if `at_once` is set, or waits for the next periodic one.
pub(crate) fn checkpoint(
    volume: &Volume,
    base: bool,
    at_once: bool,
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    volume.vfs.commit_all().map_err(failed)?;
    let status = if at_once {
        volume.checkpointer.checkpoint(base).map_err(failed)?
    } else {
        let interval = volume.config.checkpoint.delta_interval_s.max(1);
        progress(ProgressReport {
            what: "waiting: the checkpoint of the interval; --now writes one at once".into(),
            done: 0,
            total: None,
        });
        let deadline = Duration::from_secs(interval) * 2 + Duration::from_mins(1);
        let waited = volume.checkpointer.wait_for_regular(deadline).map_err(failed)?;
        waited.ok_or_else(|| {
            let text = "the checkpoint of the interval did not come; see the log, or use --now";
            Failure::new(ErrorCode::Failed, text)
        })?
    };
    serde_json::to_value(status).map_err(failed)
}
