//! Stores the previous value of each row that a transaction is the first to change since the newest
//! restore point.
//!
//! Such a value is a version, and is numbered with the newest point. If a pinned point sees the
//! version of a file, that version holds a reference to the file's content, which is therefore
//! kept.

use super::records::{Points, RestorePoint, Version, VersionKey, versioned_ino};
use crate::catalog::references::{
    ContentCommit, Reference, put_unreferenced, release_content, retain_content, take_content,
};
use crate::database::Tx;
use crate::engine::scan::Scan;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{InodeRecord, damaged, decode, encode};

/// Adds the versions for the rows that this transaction has changed.
///
/// Previous values are read outside the transaction. They are still exact: a concurrent commit
/// that changes such a row also writes its version, whose key this transaction has read.
pub(crate) fn capture_versions(tx: &mut Tx<'_>, points: &Points) -> Result<(), MetadataError> {
    let Some(newest) = points.newest() else { return Ok(()) };

    // Inodes that were created after the newest point are in no point, so they need no versions.
    let predates_point =
        |key: &&Vec<u8>| versioned_ino(key).is_some_and(|ino| ino < newest.first_new_ino);
    let mut changed_rows: Vec<Vec<u8>> = tx.marked.iter().filter(predates_point).cloned().collect();
    changed_rows.sort_unstable();
    changed_rows.dedup();

    for row in &changed_rows {
        let key = VersionKey { row, number: points.last_number };
        let encoded_key = key.encode();
        if tx.inner.get(&encoded_key)?.is_some() {
            continue;
        }

        let before = tx.db.engine().get(row)?;
        if before == tx.inner.get(row)? {
            continue;
        }

        let mut version = Version { row: before.as_deref(), has_reference: false };
        if let Some(root) = version.content(row)
            && is_pinned(tx, points, key)?
        {
            // If the content is unreferenced, this very transaction has released it, so its
            // replicas need no new check.
            let requeue_at = None;
            version.has_reference = retain_content(tx, &root, requeue_at)?;
        }

        tx.inner.put(&encoded_key, &version.encode());
        tx.marked.push(encoded_key);
        tx.inner.delete(keys::UNCHANGED_SINCE);
    }

    Ok(())
}

/// Returns whether a pinned point will see the new version `key`.
pub(super) fn is_pinned(
    tx: &Tx<'_>,
    points: &Points,
    key: VersionKey<'_>,
) -> Result<bool, MetadataError> {
    let Some(pinned) = points.that_see(key, 0).filter(|point| point.is_pinned()).last() else {
        return Ok(false);
    };
    // The point sees `key` only if the row has no earlier version from the point's number on.
    let start = VersionKey { number: pinned.number, ..key };
    let earlier_version = tx.inner.first(&start.encode(), &key.encode())?;
    Ok(earlier_version.is_none())
}

/// Writes a version, and marks it for the next checkpoint.
fn put_version(tx: &mut Tx<'_>, key: VersionKey<'_>, version: Version<'_>) {
    tx.inner.put(&key.encode(), &version.encode());
    tx.marked.push(key.encode());
}

/// Makes the unfinished `point` see a file with the content of `commit`, and leaves what the
/// other points see as it is. Returns the file's committed size at that point.
pub(super) fn replace_version(
    tx: &mut Tx<'_>,
    points: &Points,
    point: &RestorePoint,
    commit: &ContentCommit,
) -> Result<u64> {
    debug_assert!(point.number > 0, "point numbers start at 1");
    let row = &keys::inode(commit.ino);
    let key = VersionKey { row, number: point.number };
    let stored_version = tx.inner.get(&key.encode())?;
    let current_row = tx.inner.get(row)?;
    let mut old_version = match &stored_version {
        Some(value) => Version::decode(row, value)?,
        None => Version { row: current_row.as_deref(), has_reference: false },
    };
    let old_row = old_version.row.ok_or_else(|| damaged(row, "the row is missing"))?;
    let inode: InodeRecord = decode(row, old_row)?;

    let earlier_key = VersionKey { row, number: point.number - 1 };
    // Earlier points that saw the replaced version need it under the previous number.
    let is_seen_earlier = points.that_see(earlier_key, 0).next().is_some();
    let is_kept = is_seen_earlier && tx.inner.get(&earlier_key.encode())?.is_none();
    // The old version needs its reference exactly if it is kept, and a pinned point sees it.
    if let Some(root) = &inode.content {
        let needs_reference = is_kept && is_pinned(tx, points, earlier_key)?;
        if needs_reference && !old_version.has_reference {
            old_version.has_reference = retain_content(tx, root, Some(point.created))?;
        } else if old_version.has_reference && !needs_reference {
            release_content(tx, root, point.created.seconds)?;
            old_version.has_reference = false;
        }
    }

    if is_kept {
        put_version(tx, earlier_key, old_version);
    }

    // An unpinned point holds the reference only until the next sweep, so that content which
    // no file ever had is replicated.
    let has_reference = commit.root.is_some() && (point.is_pinned() || commit.enqueue);
    match &commit.root {
        Some(root) if has_reference => take_content(tx, root, commit, Reference::New)?,
        _ => put_unreferenced(tx, commit)?,
    }
    let new_row = encode(&commit.applied_to(&inode));
    put_version(tx, key, Version { row: Some(&new_row), has_reference });
    Ok(inode.size)
}
