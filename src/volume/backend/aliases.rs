//! Detects two URLs that lead to one backend, and merges such duplicates.
//!
//! A backend stores a marker with a random id. A copy of a backend has the same id, so equal ids do
//! not prove that two URLs are aliases. That is confirmed by the directory's inode, or by writing a
//! name through one URL and looking for it through the other.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, BackendError, BackendSpec};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{BackendId, Timestamp, cid};
use cairnfs_metadata::{BackendRecord, CopyRecord, EventKind, EventRecord, Namespace};
use cairnfs_replication::machine::plus;

use crate::config::{Config, Settings};

const PROBE_DEADLINE: Duration = Duration::from_secs(15);

/// An open backend and its configuration.
pub type Opened<'a> = (&'a BackendSpec, &'a Arc<dyn Backend>);

/// Returns whether two backends are the same storage, or `None` if they share a marker id and the
/// write probe is impossible or fails.
pub fn is_alias(a: Opened<'_>, b: Opened<'_>, bridge: &Bridge) -> Option<bool> {
    let (first_spec, first) = a;
    let (second_spec, second) = b;
    let foreign_layout = first_spec.options().as_is || second_spec.options().as_is;
    // A backend with `as_is` was not laid out by Cairn, so it is never merged with another.
    if foreign_layout || first.id() != second.id() {
        return Some(false);
    }
    if first_spec.is_same_location(second_spec) || is_same_directory(first_spec, second_spec) {
        return Some(true);
    }
    if first.id().is_none() {
        return Some(false);
    }

    // The ids are equal, but one backend may be a copy of the other. Only a write can show that.
    let (writer, reader) = if !first.capabilities().read_only {
        (first, second)
    } else if !second.capabilities().read_only {
        (second, first)
    } else {
        return None;
    };
    match bridge.wait_unless_stalled(PROBE_DEADLINE, shows_writes_of(writer, reader)) {
        Ok(Ok(same)) => Some(same),
        outcome => {
            tracing::warn!(
                ?outcome, first = %first_spec.id, second = %second_spec.id,
                "cannot compare two backends"
            );
            None
        }
    }
}

fn is_same_directory(a: &BackendSpec, b: &BackendSpec) -> bool {
    let inode = |spec: &BackendSpec| {
        let metadata = std::fs::metadata(spec.path()?).ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    inode(a).is_some_and(|first| Some(first) == inode(b))
}

/// Returns whether a temporary name that is written through `writer` appears through `reader`.
async fn shows_writes_of(
    writer: &Arc<dyn Backend>,
    reader: &Arc<dyn Backend>,
) -> Result<bool, BackendError> {
    let name = format!("alias-check-{}", uuid::Uuid::new_v4().simple());
    writer.put_name(&name, &cid::of_raw(name.as_bytes())).await?;
    let listed = reader.names(&name).await;
    writer.delete_name(&name).await?;
    Ok(!listed?.is_empty())
}

/// Moves the replica records of `duplicate` to `keeper` and removes it from the settings. Nothing
/// is deleted on the backend. All its copies become *suspect*, so that they are verified again,
/// because garbage collection under one id may have deleted what the other counted on. After a
/// crash, the merge is simply repeated.
///
/// Returns a notice for the user.
pub(crate) fn merge(
    dir: &Path,
    namespace: &Namespace,
    duplicate: &BackendId,
    keeper: &BackendId,
    now: Timestamp,
) -> Result<String> {
    let moved = namespace.update_all_contents(&mut |_, record, _| {
        let copy = record.good_copies().find(|copy| copy.backend == *duplicate).cloned();
        record.copies.retain(|copy| copy.backend != *duplicate);
        let copy = copy.map(|copy| CopyRecord { backend: keeper.clone(), ..copy });
        Namespace::merge_copies(&mut record.copies, copy.as_slice());
    });
    moved?;

    // A copy is suspect if it is older than `trusted_since`. The clock may have gone back, so that
    // time must also be later than the newest copy.
    let records = namespace.backend_records()?;
    let record = records.into_iter().find(|(id, _)| id == keeper).map(|(_, record)| record);
    let newest = namespace.stats().newest.get(keeper).copied().unwrap_or_default();
    let trusted_since = now.max(plus(newest, Duration::from_nanos(1)));
    let record = BackendRecord { trusted_since, ..record.unwrap_or_default() };
    namespace.set_backend_record(keeper, Some(&record))?;
    namespace.set_backend_record(duplicate, None)?;

    let notice = format!(
        "backends \"{keeper}\" and \"{duplicate}\" are the same storage and were merged into \
         \"{keeper}\"; nothing was deleted, and its copies will be verified"
    );
    let event = EventRecord::new(now, EventKind::BackendRemoved, duplicate.as_str());
    namespace.append_event(&event.detail(&notice))?;
    namespace.engine().persist()?;

    let mut config = Settings::load(dir).map_err(failed)?.config;
    config.backends.retain(|spec| spec.id != *duplicate);
    Config::set_backends(dir, &config.backends).map_err(failed)?;
    Ok(notice)
}
