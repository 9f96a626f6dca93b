//! Changes content records within a transaction: their references, replicas and queue rows.
//!
//! The pin indexes and the volume's counters are updated in the same transaction. A content whose
//! last reference is dropped keeps its record until garbage collection removes it.
//!
//! A content is *settled* once it is replicated well enough for a recovery to rely on it. A file's
//! last settled content is its fallback.
//!
//! Only a pin can have a queue row. In names, a *copy* is a replica.

use cairnfs_base::types::{BackendId, Cid, Ino, Timestamp};

use super::backends::count_content;
use super::fallbacks::keep_displaced;
use super::pins::{IndexedRows, index_pin};
use super::policy_set::merge_policies;
use super::staged::remove_staged;
use crate::database::Tx;
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::journal::chain::Chain;
use crate::journal::chain_rows::chain_of;
use crate::keys;
use crate::namespace::quota::charge::charge_resize;
use crate::records::{
    ContentRecord, CopyRecord, CopyState, InodeRecord, PinState, QueueRecord, VerifyMethod,
    damaged, decode, encode,
};

/// New content to commit for a file.
#[derive(Debug, Clone)]
pub struct ContentCommit {
    /// The file's inode number.
    pub ino: Ino,
    /// Its [`InodeRecord::version`] when the building of the new content began. The commit is
    /// stale if the version has changed since.
    pub version: u64,
    /// Root of the new content; `None` for the empty file.
    pub root: Option<Cid>,
    /// The record to insert if the root is new to the volume. `copies` holds the local replica;
    /// `refs` is set by the commit.
    pub record: ContentRecord,
    /// Whether the content is shared from another file. If so, it must still be referenced at
    /// commit time, because unreferenced content can be garbage-collected at any time.
    pub shared: bool,
    /// Whether backend replicas are required. If so, the queue row is written in the same
    /// transaction.
    pub enqueue: bool,
    /// New size of the file.
    pub size: u64,
    /// New modification time. If it differs from the stored one, it also becomes the ctime, unless
    /// that is later.
    pub mtime: Timestamp,
}

impl ContentCommit {
    /// Returns the record of the file after this commit.
    pub fn applied_to(&self, before: &InodeRecord) -> InodeRecord {
        InodeRecord {
            content: self.root,
            profile: self.record.profile.clone(),
            size: self.size,
            holes: self.record.holes,
            mtime: self.mtime,
            ctime: before.ctime_with(self.mtime),
            version: before.version + 1,
            ..before.clone()
        }
    }

    /// Returns the time for a new queue row. The commit time is preferred, because users can set a
    /// file's mtime to anything.
    fn queued_since(&self) -> Timestamp {
        match self.record.created_s {
            // The commit time is unknown.
            0 => self.mtime,
            seconds => Timestamp { seconds, nanoseconds: 0 },
        }
    }
}

/// Callback that edits a content record and sets, keeps or clears its queue row.
pub type ContentChange<'a> = dyn FnMut(&Cid, &mut ContentRecord, &mut Option<QueueRecord>) + 'a;

/// Stores the content record `after` in place of `before`, and counts the change.
pub(super) fn put_content(
    tx: &mut Tx<'_>,
    root: &Cid,
    before: Option<&ContentRecord>,
    after: &ContentRecord,
) -> Result<()> {
    count_content(tx, before, Some(after))?;
    tx.put(keys::of_cid(keys::CONTENT, root), after);
    Ok(())
}

/// Replaces the queue row `before` with `after`, where `None` means no row.
fn set_queue_row(
    tx: &mut Tx<'_>,
    root: &Cid,
    before: Option<&QueueRecord>,
    after: Option<&QueueRecord>,
) {
    if before == after {
        return;
    }

    tx.delta.queue(before, after);
    let key = keys::of_cid(keys::QUEUE, root);
    match after {
        Some(row) => tx.inner.put(&key, &encode(row)),
        None => tx.inner.delete(&key),
    }
}

/// Drops one reference to `root`, and returns whether the content is settled. At zero references
/// the record stays for garbage collection but is no longer a pin.
///
/// `released_s` is the approximate time of the release, in Unix seconds.
pub(crate) fn release_content(tx: &mut Tx<'_>, root: &Cid, released_s: i64) -> Result<bool> {
    let Some(before) = tx.get::<ContentRecord>(&keys::of_cid(keys::CONTENT, root))? else {
        return Ok(false);
    };
    let mut after = before.clone();
    after.refs = after.refs.saturating_sub(1);
    if after.refs == 0 {
        // The period in which the content can be restored starts here.
        after.accessed_s = after.accessed_s.max(released_s);
    }

    put_content(tx, root, Some(&before), &after)?;
    if after.refs == 0 {
        let row: Option<QueueRecord> = tx.get(&keys::of_cid(keys::QUEUE, root))?;
        set_queue_row(tx, root, row.as_ref(), None);
        index_pin(tx, root, IndexedRows::new(&before, row.as_ref()), IndexedRows::unqueued(&after));
    }
    Ok(tx.db.is_settled(&before))
}

/// Releases the content of a file that is deleted or gets another one.
pub(crate) fn release_content_of(tx: &mut Tx<'_>, inode: &InodeRecord) -> Result<()> {
    if let Some(root) = inode.ignored_content() {
        release_ignored_content(tx, &root)?;
    } else if let Some(root) = inode.content {
        release_content(tx, &root, inode.ctime.seconds)?;
    }
    Ok(())
}

/// Counts another ignored file with the content `root`. `new` describes it, in case it has no
/// record. No replica is recorded, so that the trash never offers the content.
pub(crate) fn take_ignored_content(tx: &mut Tx<'_>, root: &Cid, new: &ContentRecord) -> Result<()> {
    let before: Option<ContentRecord> = tx.get(&keys::of_cid(keys::CONTENT, root))?;
    let mut after = before.clone().unwrap_or_else(|| ContentRecord {
        refs: 0,
        ignored_refs: 0,
        copies: Vec::new(),
        ..new.clone()
    });
    after.ignored_refs += 1;
    put_content(tx, root, before.as_ref(), &after)
}

/// Undoes [`take_ignored_content`], and returns the new record.
fn release_ignored_content(tx: &mut Tx<'_>, root: &Cid) -> Result<Option<ContentRecord>> {
    let Some(before) = tx.get::<ContentRecord>(&keys::of_cid(keys::CONTENT, root))? else {
        return Ok(None);
    };
    let after =
        ContentRecord { ignored_refs: before.ignored_refs.saturating_sub(1), ..before.clone() };
    put_content(tx, root, Some(&before), &after)?;
    Ok(Some(after))
}

/// Turns a file's reference to `root` into that of an ignored file.
pub(crate) fn ignore_content(tx: &mut Tx<'_>, root: &Cid, released_s: i64) -> Result<()> {
    let Some(record) = tx.get(&keys::of_cid(keys::CONTENT, root))? else { return Ok(()) };
    take_ignored_content(tx, root, &record)?;
    release_content(tx, root, released_s).map(drop)
}

/// Turns an ignored file's hold on `root` into a reference, and queues the content as if the file
/// had been written at `now`, under `policies`.
pub(crate) fn protect_content(
    tx: &mut Tx<'_>,
    root: &Cid,
    policies: &[u32],
    now: Timestamp,
) -> Result<()> {
    let Some(stored) = release_ignored_content(tx, root)? else { return Ok(()) };
    let written = Timestamp { seconds: stored.created_s, nanoseconds: 0 };
    let local = CopyRecord {
        backend: BackendId::local(),
        state: CopyState::Verified,
        at: written,
        method: VerifyMethod::Written,
    };
    let is_cache = tx.db.engine().get(keys::CACHE)?.is_some();

    // The queue evaluates the policies, and corrects the limits and the state.
    let record = ContentRecord {
        copies: if is_cache { Vec::new() } else { vec![local] },
        policies: policies.to_vec(),
        pin: PinState::BelowMin,
        created_s: now.seconds,
        ..stored
    };
    let commit = ContentCommit {
        ino: Ino::ROOT,
        version: 0,
        root: Some(*root),
        size: record.size,
        record,
        shared: false,
        enqueue: true,
        mtime: now,
    };
    tx.delta.has_requeued = true;
    take_content(tx, root, &commit, Reference::New)
}

/// Returns the root that recovery can fall back on if the file's newest content is lost: the
/// current root if it is settled, otherwise the previously recorded fallback.
pub(crate) fn settled_content(tx: &Tx<'_>, inode: &InodeRecord) -> Result<Option<Cid>> {
    let Some(root) = inode.protected_content() else { return Ok(inode.former) };
    let record: Option<ContentRecord> = tx.get(&keys::of_cid(keys::CONTENT, &root))?;
    let settled = record.is_some_and(|record| tx.db.is_settled(&record));
    Ok(if settled { Some(root) } else { inode.former })
}

/// Adds a reference to `root`, which a file referenced in the engine's `snapshot`.
pub(crate) fn share_content(
    tx: &mut Tx<'_>,
    root: &Cid,
    snapshot: &dyn Reader,
    now: Timestamp,
) -> Result<()> {
    let key = keys::of_cid(keys::CONTENT, root);
    let before: Option<ContentRecord> = tx.get(&key)?;
    if let Some(record) = before.as_ref().filter(|record| record.is_pin() && !record.is_offloaded())
    {
        let after = ContentRecord { refs: record.refs + 1, ..record.clone() };
        return put_content(tx, root, before.as_ref(), &after);
    }

    // The last reference was dropped after the snapshot, or the content is written off or
    // offloaded. Queue it so that its replicas are checked again.
    let record = if let Some(record) = &before {
        record.clone()
    } else {
        let missing = || damaged(&key, "a file refers to this content, but its record is missing");
        ContentRecord {
            ignored_refs: 0,
            ..decode(&key, &snapshot.get(&key)?.ok_or_else(missing)?)?
        }
    };

    let refs = before.as_ref().map_or(0, |record| record.refs) + 1;
    let mut after = ContentRecord { refs, ..record };
    after.set_written_off(false);
    after.recall();
    let old_row: Option<QueueRecord> = tx.get(&keys::of_cid(keys::QUEUE, root))?;
    let row = QueueRecord::new(now);
    put_content(tx, root, before.as_ref(), &after)?;
    set_queue_row(tx, root, old_row.as_ref(), Some(&row));
    tx.delta.has_requeued = true;
    let old_rows = IndexedRows { record: before.as_ref(), queue_row: old_row.as_ref() };
    index_pin(tx, root, old_rows, IndexedRows::new(&after, Some(&row)));
    Ok(())
}

/// Adds a reference to `root` for an earlier version of a file. Returns false if the content is
/// no longer stored.
///
/// `requeue_at` matters only if the content is unreferenced:
/// - With a time, the content is queued at that time to have its replicas checked.
/// - `None` means that this very transaction has released the content, so its replicas need no new
///   check. It gets back the queue row that it had before the transaction, if any.
pub(crate) fn retain_content(
    tx: &mut Tx<'_>,
    root: &Cid,
    requeue_at: Option<Timestamp>,
) -> Result<bool> {
    let Some(before) = tx.get::<ContentRecord>(&keys::of_cid(keys::CONTENT, root))? else {
        return Ok(false);
    };
    if requeue_at.is_some() && before.refs == 0 && before.good_copies().next().is_none() {
        return Ok(false);
    }

    let after = ContentRecord { refs: before.refs + 1, ..before.clone() };
    put_content(tx, root, Some(&before), &after)?;
    if before.refs == 0 {
        let row = match requeue_at {
            Some(now) => Some(QueueRecord::new(now)),
            None => tx.db.row(&keys::of_cid(keys::QUEUE, root))?,
        };
        set_queue_row(tx, root, None, row.as_ref());
        tx.delta.has_requeued |= requeue_at.is_some();
        index_pin(tx, root, IndexedRows::unqueued(&before), IndexedRows::new(&after, row.as_ref()));
    }

    Ok(true)
}

/// Whether a file already refers to the content that is being attached to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reference {
    /// The file had different content before, so the reference count increases.
    New,
    /// The file already has this content.
    Existing,
}

/// Attaches `root` to a file. An existing record keeps its replicas and gains the new ones. While
/// it is referenced, its replica limits only increase.
pub(crate) fn take_content(
    tx: &mut Tx<'_>,
    root: &Cid,
    commit: &ContentCommit,
    reference: Reference,
) -> Result<()> {
    let before: Option<ContentRecord> = tx.get(&keys::of_cid(keys::CONTENT, root))?;
    let mut after = merge_records(tx, before.as_ref(), &commit.record);
    after.refs += u64::from(reference == Reference::New);
    if commit.shared && after.is_lost() {
        after.set_written_off(false);
    } else {
        // The file brings the data along, although a cache records no replica of it.
        after.forget_loss();
    }
    let is_recalled = after.recall();
    tx.delta.has_requeued |= is_recalled;
    if before.as_ref() != Some(&after) {
        put_content(tx, root, before.as_ref(), &after)?;
    }

    let row: Option<QueueRecord> = match before {
        Some(_) => tx.get(&keys::of_cid(keys::QUEUE, root))?,
        // Content that is new to the volume has no queue row.
        None => None,
    };
    let lacks_replicas = matches!(after.pin, PinState::BelowMin | PinState::BelowTarget);
    // Writing a file requeues a cancelled replication.
    let needs_enqueue = row.as_ref().is_none_or(|row| row.cancelled);
    let new_row = if (commit.enqueue || is_recalled) && lacks_replicas && needs_enqueue {
        Some(QueueRecord::new(commit.queued_since()))
    } else {
        row.clone()
    };

    set_queue_row(tx, root, row.as_ref(), new_row.as_ref());
    let old_rows = IndexedRows { record: before.as_ref(), queue_row: row.as_ref() };
    index_pin(tx, root, old_rows, IndexedRows::new(&after, new_row.as_ref()));
    Ok(())
}

/// Returns the `stored` record with the replicas and requirements of the `committed` one added. The
/// reference count is that of the stored record, or 0 if there is none.
fn merge_records(
    tx: &Tx<'_>,
    stored: Option<&ContentRecord>,
    committed: &ContentRecord,
) -> ContentRecord {
    let mut merged = match stored {
        Some(record) => record.clone(),
        None => ContentRecord { refs: 0, ignored_refs: 0, ..committed.clone() },
    };
    merge_copies(&mut merged.copies, &committed.copies);

    // Unreferenced content carries no policy requirements from other files.
    let was_unreferenced = stored.is_some_and(|record| record.refs == 0);
    let resets_pin_state =
        was_unreferenced || committed.target > merged.target || committed.min > merged.min;
    if was_unreferenced {
        merged.policies.clone_from(&committed.policies);
        merged.min = committed.min;
        merged.target = committed.target;
        merged.max = committed.max;
    } else {
        merge_policies(&mut merged.policies, &committed.policies);
        tx.db.prune_policies(&mut merged.policies);
        merged.min = merged.min.max(committed.min);
        merged.target = merged.target.max(committed.target);
        merged.max = merged.max.max(committed.max);
    }

    merged.holes = merged.holes.max(committed.holes);
    if resets_pin_state {
        // This state ignores backend replicas, so at worst it is too low. The replication queue
        // re-evaluates it.
        merged.pin = committed.pin;
    }
    merged
}

/// Records content that is stored, and that no file refers to yet.
pub(crate) fn put_unreferenced(tx: &mut Tx<'_>, commit: &ContentCommit) -> Result<()> {
    let Some(root) = &commit.root else { return Ok(()) };
    let before: Option<ContentRecord> = tx.get(&keys::of_cid(keys::CONTENT, root))?;
    if before.as_ref().is_some_and(|record| record.refs > 0) {
        return Ok(());
    }
    let mut copies = before.as_ref().map(|record| record.copies.clone()).unwrap_or_default();
    merge_copies(&mut copies, &commit.record.copies);
    let ignored_refs = before.as_ref().map_or(0, |record| record.ignored_refs);
    let mut after = ContentRecord { refs: 0, ignored_refs, copies, ..commit.record.clone() };
    after.forget_loss();
    put_content(tx, root, before.as_ref(), &after)
}

/// Performs one update of `Catalog::update_contents`, given the rows that this transaction
/// has read.
pub(crate) fn update_content(
    tx: &mut Tx<'_>,
    root: &Cid,
    before: &ContentRecord,
    row: Option<&QueueRecord>,
    change: &mut ContentChange<'_>,
) -> Result<()> {
    let mut after = before.clone();
    let mut new_row = row.cloned();
    change(root, &mut after, &mut new_row);
    after.refs = before.refs;
    after.ignored_refs = before.ignored_refs;
    if !after.is_lost() {
        after.forget_loss();
    }
    if !after.is_pin() {
        new_row = None;
    }

    if after != *before {
        put_content(tx, root, Some(before), &after)?;
    }

    set_queue_row(tx, root, row, new_row.as_ref());
    index_pin(tx, root, IndexedRows::new(before, row), IndexedRows::new(&after, new_row.as_ref()));
    Ok(())
}

/// Gives a file its new content. Returns false, and changes nothing, if the commit is stale: the
/// file is gone or has another version, or the content to share is no longer referenced.
pub(super) fn commit_content(tx: &mut Tx<'_>, commit: &ContentCommit) -> Result<bool> {
    let before: InodeRecord = match tx.inode(commit.ino) {
        Ok(inode) if inode.version == commit.version => inode,
        Ok(_) | Err(MetadataError::NotFound) => return Ok(false),
        Err(error) => return Err(error),
    };

    let is_new_content = before.content != commit.root;
    if before.is_ignored {
        // The local store may lack the blocks of a shared content.
        if commit.shared {
            return Ok(false);
        }
        if let Some(root) = &commit.root {
            take_ignored_content(tx, root, &commit.record)?;
        }
        release_content_of(tx, &before)?;
    } else if let Some(root) = &commit.root {
        if is_new_content && commit.shared {
            let shared: Option<ContentRecord> = tx.get(&keys::of_cid(keys::CONTENT, root))?;
            if shared.is_none_or(|record| record.refs == 0) {
                return Ok(false);
            }
        }
        let reference = if is_new_content { Reference::New } else { Reference::Existing };
        take_content(tx, root, commit, reference)?;
    }

    // A file's chain is the list of its writes that the journal holds. If the chain began after the
    // file's last commit and has every change, this commit gives the journal nothing new to record.
    let has_every_change =
        |chain: Chain| !chain.is_sealed(&before) && chain.ends_at(commit.size, commit.mtime);
    if chain_of(tx, commit.ino)?.is_some_and(has_every_change) {
        tx.journal.unchanged.insert(commit.ino.0);
    }

    let mut inode = commit.applied_to(&before);
    if is_new_content && let Some(old_root) = &before.protected_content() {
        let is_settled = release_content(tx, old_root, inode.ctime.seconds)?;
        if is_settled {
            // The replaced content becomes the file's fallback.
            keep_displaced(tx, commit.ino, old_root, commit.ino, &before)?;
            inode.former = Some(*old_root);
        }
    }

    tx.delta.inode(Some(&before), Some(&inode));
    charge_resize(tx, commit.ino, &before, &inode)?;
    tx.put_inode(commit.ino, &inode);
    remove_staged(tx, commit.ino)?;
    Ok(true)
}

/// Merges `new` replicas into `into`. An existing replica on the same backend is replaced if it
/// is lost, corrupt or released, or if it was only claimed and is now verified.
pub(crate) fn merge_copies(into: &mut Vec<CopyRecord>, new: &[CopyRecord]) {
    for copy in new {
        match into.iter_mut().find(|existing| existing.backend == copy.backend) {
            None => into.push(copy.clone()),
            Some(existing) => {
                let is_better = match existing.state {
                    CopyState::Lost | CopyState::Corrupt | CopyState::Released => true,
                    CopyState::Claimed => copy.state == CopyState::Verified,
                    CopyState::Verified => false,
                };
                if is_better {
                    existing.clone_from(copy);
                }
            }
        }
    }
}
