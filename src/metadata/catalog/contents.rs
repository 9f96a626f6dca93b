//! Content records: reference counts, replicas and replication queue entries.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::backends::BackendRows;
use super::notes::Notes;
use super::policy_set::merge_policies;
use crate::metadata::database::{Database, Tx};
use crate::metadata::engine::scan::Scan;
use crate::metadata::engine::traits::Reader;
use crate::metadata::error::{MetadataError, Result};
use crate::metadata::journal::chain::Chain;
use crate::metadata::keys;
use crate::metadata::namespace::inodes::InodeEditor;
use crate::metadata::records::{
    ContentRecord, CopyRecord, CopyState, InodeRecord, PinState, QueueRecord, Stored, damaged,
    decode, encode,
};
use crate::types::macros::component;
use crate::types::{BackendId, Cid, Ino, Timestamp, cid};

/// Maximum number of rows per transaction in a bulk update.
const PAGE: usize = 512;

/// New content to commit for a file.
#[derive(Debug, Clone)]
pub struct ContentCommit {
    /// The file's inode number.
    pub ino: Ino,
    /// Its [`InodeRecord::version`] when sealing began.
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
    /// New modification time. Also becomes the ctime if it is later than the current one.
    pub mtime: Timestamp,
}

impl ContentCommit {
    /// Returns the record of the file after this commit.
    pub(crate) fn applied_to(&self, before: &InodeRecord) -> InodeRecord {
        InodeRecord {
            content: self.root,
            profile: self.record.profile.clone(),
            size: self.size,
            holes: self.record.holes,
            mtime: self.mtime,
            ctime: before.ctime.max(self.mtime),
            version: before.version + 1,
            ..before.clone()
        }
    }
}

/// Callback that edits a content record and sets, keeps or clears its queue row.
pub type ContentChange<'a> = dyn FnMut(&Cid, &mut ContentRecord, &mut Option<QueueRecord>) + 'a;

impl Tx<'_> {
    fn put_content(
        &mut self,
        root: &Cid,
        before: Option<&ContentRecord>,
        after: &ContentRecord,
    ) -> Result<()> {
        self.count_content(before, Some(after))?;
        self.put(keys::of_cid(keys::CONTENT, root), after);
        Ok(())
    }

    fn set_queue(&mut self, root: &Cid, before: Option<&QueueRecord>, after: Option<&QueueRecord>) {
        if before == after {
            return;
        }
        self.delta.queue(before, after);
        let key = keys::of_cid(keys::QUEUE, root);
        match after {
            Some(row) => self.inner.put(&key, &encode(row)),
            None => self.inner.delete(&key),
        }
    }

    /// Drops one reference to `root` at approximately `at_s`, and returns whether a backend holds a
    /// replica. At zero references the record stays for garbage collection but is no longer a pin.
    pub(crate) fn release_content(&mut self, root: &Cid, at_s: i64) -> Result<bool> {
        let Some(before) = self.get::<ContentRecord>(&keys::of_cid(keys::CONTENT, root))? else {
            return Ok(false);
        };
        let mut after = before.clone();
        after.refs = after.refs.saturating_sub(1);
        if after.refs == 0 {
            // The period in which the content can be restored starts here.
            after.accessed_s = after.accessed_s.max(at_s);
        }
        self.put_content(root, Some(&before), &after)?;
        if after.refs == 0 {
            let row: Option<QueueRecord> = self.get(&keys::of_cid(keys::QUEUE, root))?;
            self.set_queue(root, row.as_ref(), None);
            self.index_pin(root, (Some(&before), row.as_ref()), (Some(&after), None));
        }
        Ok(before.is_elsewhere())
    }

    /// Returns the root that recovery can fall back on if the file's newest content is lost: the
    /// current root if a backend holds it, otherwise the previously recorded fallback.
    pub(crate) fn settled_content(&self, inode: &InodeRecord) -> Result<Option<Cid>> {
        let Some(root) = inode.content else { return Ok(inode.former) };
        let record: Option<ContentRecord> = self.get(&keys::of_cid(keys::CONTENT, &root))?;
        let settled = record.is_some_and(|record| record.is_elsewhere());
        Ok(if settled { Some(root) } else { inode.former })
    }

    /// Adds a reference to `root`, which a file referenced in the engine snapshot `moment`.
    pub(crate) fn share_content(
        &mut self,
        root: &Cid,
        moment: &dyn Reader,
        now: Timestamp,
    ) -> Result<()> {
        let key = keys::of_cid(keys::CONTENT, root);
        let before: Option<ContentRecord> = self.get(&key)?;
        if let Some(record) = before.as_ref().filter(|record| record.refs > 0) {
            let after = ContentRecord { refs: record.refs + 1, ..record.clone() };
            return self.put_content(root, before.as_ref(), &after);
        }
        // The last reference was dropped after the snapshot. Queue the content so that its replicas
        // are checked again.
        let record = match &before {
            Some(record) => record.clone(),
            None => match moment.get(&key)? {
                Some(value) => decode(&key, &value)?,
                None => {
                    return Err(damaged(
                        &key,
                        "a file refers to this content, but its record is missing",
                    ));
                }
            },
        };
        let after = ContentRecord { refs: 1, ..record };
        let row = QueueRecord::new(now);
        self.put_content(root, before.as_ref(), &after)?;
        self.set_queue(root, None, Some(&row));
        self.index_pin(root, (before.as_ref(), None), (Some(&after), Some(&row)));
        Ok(())
    }

    /// Adds a reference to `root` for an earlier version of a file. Returns false if the content is
    /// no longer stored.
    ///
    /// Unreferenced content is queued at `now` to have its replicas checked. Without `now`, this
    /// transaction has just released it, and its committed queue row returns.
    pub(crate) fn retain_content(&mut self, root: &Cid, now: Option<Timestamp>) -> Result<bool> {
        let Some(before) = self.get::<ContentRecord>(&keys::of_cid(keys::CONTENT, root))? else {
            return Ok(false);
        };
        if now.is_some() && before.refs == 0 && before.good_copies().next().is_none() {
            return Ok(false);
        }
        let after = ContentRecord { refs: before.refs + 1, ..before.clone() };
        self.put_content(root, Some(&before), &after)?;
        if before.refs == 0 {
            let row = match now {
                Some(now) => Some(QueueRecord::new(now)),
                None => self.db.row(&keys::of_cid(keys::QUEUE, root))?,
            };
            self.set_queue(root, None, row.as_ref());
            self.index_pin(root, (Some(&before), None), (Some(&after), row.as_ref()));
        }
        Ok(true)
    }

    /// Attaches `root` to a file; `new` is true if the file had different content before. An
    /// existing record keeps its replicas and gains the new ones. While it is referenced, its
    /// replica limits only increase.
    pub(crate) fn take_content(
        &mut self,
        root: &Cid,
        commit: &ContentCommit,
        new: bool,
    ) -> Result<()> {
        let before: Option<ContentRecord> = self.get(&keys::of_cid(keys::CONTENT, root))?;
        let mut after =
            before.clone().unwrap_or_else(|| ContentRecord { refs: 0, ..commit.record.clone() });
        after.refs += u64::from(new);
        Catalog::merge_copies(&mut after.copies, &commit.record.copies);
        // Unreferenced content carries no policy requirements from other files.
        let was_unreferenced = before.as_ref().is_some_and(|record| record.refs == 0);
        let raised = was_unreferenced
            || commit.record.target > after.target
            || commit.record.min > after.min;
        if was_unreferenced {
            after.policies.clone_from(&commit.record.policies);
            (after.min, after.target, after.max) =
                (commit.record.min, commit.record.target, commit.record.max);
        } else {
            merge_policies(&mut after.policies, &commit.record.policies);
            if let Some(keep) = self.db.strictest.read().as_ref() {
                keep(&mut after.policies);
            }
            after.min = after.min.max(commit.record.min);
            after.target = after.target.max(commit.record.target);
            after.max = after.max.max(commit.record.max);
        }
        after.holes = after.holes.max(commit.record.holes);
        if raised {
            // This state ignores backend replicas, so at worst it is too low. The replication queue
            // re-evaluates it.
            after.pin = commit.record.pin;
        }
        if before.as_ref() != Some(&after) {
            self.put_content(root, before.as_ref(), &after)?;
        }
        let row: Option<QueueRecord> = match before {
            Some(_) => self.get(&keys::of_cid(keys::QUEUE, root))?,
            // Content that is new to the volume has no queue row.
            None => None,
        };
        let short = matches!(after.pin, PinState::BelowMin | PinState::BelowTarget);
        // Writing a file requeues a cancelled replication.
        let needs_enqueue = row.as_ref().is_none_or(|row| row.cancelled);
        // Prefer the commit time, because users can set a file's mtime to anything.
        let since = match commit.record.created_s {
            0 => commit.mtime,
            seconds => Timestamp { seconds, nanoseconds: 0 },
        };
        let new = (commit.enqueue && short && needs_enqueue).then(|| QueueRecord::new(since));
        let new = new.or_else(|| row.clone());
        self.set_queue(root, row.as_ref(), new.as_ref());
        self.index_pin(root, (before.as_ref(), row.as_ref()), (Some(&after), new.as_ref()));
        Ok(())
    }

    /// Records content that is stored, and that no file refers to yet.
    pub(crate) fn put_unreferenced(&mut self, commit: &ContentCommit) -> Result<()> {
        let Some(root) = &commit.root else { return Ok(()) };
        let before: Option<ContentRecord> = self.get(&keys::of_cid(keys::CONTENT, root))?;
        if before.as_ref().is_some_and(|record| record.refs > 0) {
            return Ok(());
        }
        let mut copies = before.as_ref().map(|record| record.copies.clone()).unwrap_or_default();
        Catalog::merge_copies(&mut copies, &commit.record.copies);
        let after = ContentRecord { refs: 0, copies, ..commit.record.clone() };
        self.put_content(root, before.as_ref(), &after)
    }

    /// Performs one update of [`Catalog::update_contents`], given the rows that this transaction
    /// has read.
    pub(crate) fn update_content(
        &mut self,
        root: &Cid,
        before: &ContentRecord,
        row: Option<&QueueRecord>,
        change: &mut ContentChange<'_>,
    ) -> Result<()> {
        let mut after = before.clone();
        let mut new_row = row.cloned();
        change(root, &mut after, &mut new_row);
        after.refs = before.refs;
        if after.refs == 0 {
            new_row = None;
        }
        if after != *before {
            self.put_content(root, Some(before), &after)?;
        }
        self.set_queue(root, row, new_row.as_ref());
        self.index_pin(root, (Some(before), row), (Some(&after), new_row.as_ref()));
        Ok(())
    }

    fn commit_content(&mut self, commit: &ContentCommit) -> Result<bool> {
        let before: InodeRecord = match self.inode(commit.ino) {
            Ok(inode) if inode.version == commit.version => inode,
            Ok(_) | Err(MetadataError::NotFound) => return Ok(false),
            Err(error) => return Err(error),
        };
        let changed = before.content != commit.root;
        if let Some(root) = &commit.root {
            if changed && commit.shared {
                let shared: Option<ContentRecord> = self.get(&keys::of_cid(keys::CONTENT, root))?;
                if shared.is_none_or(|record| record.refs == 0) {
                    return Ok(false);
                }
            }
            self.take_content(root, commit, changed)?;
        }
        let is_all =
            |chain: Chain| !chain.is_sealed(&before) && chain.ends_at(commit.size, commit.mtime);
        if self.chain(commit.ino)?.is_some_and(is_all) {
            self.journal.unchanged.insert(commit.ino.0);
        }
        let mut inode = commit.applied_to(&before);
        if let Some(root) = before.content.as_ref().filter(|_| changed)
            && self.release_content(root, before.ctime.max(commit.mtime).seconds)?
        {
            inode.former = Some(*root);
        }
        self.delta.inode(Some(&before), Some(&inode));
        self.charge_resize(commit.ino, &before, &inode)?;
        self.put_inode(commit.ino, &inode);
        self.remove_staged(commit.ino)?;
        Ok(true)
    }
}

component! {
    /// The content records, their indexes and the replication queue.
    pub(crate) struct Catalog(
        db: &Arc<Database>,
        inodes: &Arc<InodeEditor>,
        notes: &Arc<Notes>,
        backends: &Arc<BackendRows>,
    ) {
        pub(super) db: Arc<Database> = Arc::clone(db),
        inodes: Arc<InodeEditor> = Arc::clone(inodes),
        pub(super) notes: Arc<Notes> = Arc::clone(notes),
        pub(super) backends: Arc<BackendRows> = Arc::clone(backends),
    }
}

impl Catalog {
    /// Commits new content for files, several hundred per transaction.
    ///
    /// Returns one flag per commit. The flag is false if the inode's version has changed, the inode
    /// was deleted, or shared content has lost its last reference.
    pub fn commit_contents(&self, commits: &[ContentCommit]) -> Result<Vec<bool>> {
        let mut done = Vec::with_capacity(commits.len());
        for page in commits.chunks(PAGE) {
            let flags: Result<Vec<bool>, _> =
                self.db.run(|tx| page.iter().map(|commit| tx.commit_content(commit)).collect());
            done.extend(flags?);
        }
        Ok(done)
    }

    /// Records the content of `commits` without attaching it to their files.
    pub fn note_contents(&self, commits: &[ContentCommit]) -> Result<()> {
        commits.chunks(PAGE).try_for_each(|page| {
            self.db.run(|tx| page.iter().try_for_each(|commit| tx.put_unreferenced(commit)))
        })
    }

    /// Attaches the block file of an imported directory, or without `commit`, detaches it together
    /// with the directory's origin. The commit's size and time are not used.
    pub fn set_directory_blocks(&self, ino: Ino, commit: Option<&ContentCommit>) -> Result<()> {
        self.db.run(|tx| {
            let mut inode = tx.inode(ino)?;
            if let Some(root) = inode.content.take() {
                tx.release_content(&root, inode.ctime.seconds)?;
            }
            if let Some(commit @ ContentCommit { root: Some(root), .. }) = commit {
                tx.take_content(root, commit, true)?;
                inode.content = Some(*root);
            } else {
                tx.remove_origin(ino, &mut inode)?;
            }
            tx.put_inode(ino, &inode);
            Ok(())
        })
    }

    /// Prevents recovery from falling back on an empty file's earlier content. Call this before
    /// acknowledging the file at a durability level above the local disk. Has no effect on a file
    /// with content.
    pub fn settle_empty(&self, ino: Ino) -> Result<()> {
        self.inodes.update_inode(ino, &mut |inode| {
            if inode.content.is_none() {
                inode.former = Some(cid::of_nothing());
            }
            Ok(())
        })?;
        Ok(())
    }

    pub fn content(&self, root: &Cid) -> Result<Option<ContentRecord>> {
        self.db.row(&keys::of_cid(keys::CONTENT, root))
    }

    pub fn queue_row(&self, root: &Cid) -> Result<Option<QueueRecord>> {
        self.db.row(&keys::of_cid(keys::QUEUE, root))
    }

    pub fn contents_page(
        &self,
        after: Option<&Cid>,
        limit: usize,
    ) -> Result<Vec<(Cid, ContentRecord)>> {
        cid_page(self.db.engine.snapshot()?.as_ref(), keys::CONTENT, after, limit)
    }

    pub fn queue_page(&self, after: Option<&Cid>, limit: usize) -> Result<Vec<(Cid, QueueRecord)>> {
        cid_page(self.db.engine.snapshot()?.as_ref(), keys::QUEUE, after, limit)
    }

    /// Updates the replicas, pin state, limits and queue rows of `roots`, many per transaction.
    ///
    /// Missing records are skipped, `refs` is never changed, and unreferenced content gets no queue
    /// row. After a conflict, `change` may run again for the same root with the current rows.
    pub fn update_contents(&self, roots: &[Cid], change: &mut ContentChange<'_>) -> Result<()> {
        for page in roots.chunks(PAGE) {
            self.db.run(|tx| {
                for root in page {
                    let Some(before) =
                        tx.get::<ContentRecord>(&keys::of_cid(keys::CONTENT, root))?
                    else {
                        continue;
                    };
                    let row: Option<QueueRecord> = tx.get(&keys::of_cid(keys::QUEUE, root))?;
                    tx.update_content(root, &before, row.as_ref(), change)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    pub fn update_all_contents(&self, change: &mut ContentChange<'_>) -> Result<u64> {
        let mut after = None;
        let mut count = 0;
        loop {
            let page = self.contents_page(after.as_ref(), PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(count) };
            after = Some(*last);
            count += page.len() as u64;
            let roots: Vec<Cid> = page.into_iter().map(|(root, _)| root).collect();
            self.update_contents(&roots, change)?;
        }
    }

    pub fn each_content(
        &self,
        visit: &mut dyn FnMut(&Cid, &ContentRecord) -> ControlFlow<()>,
    ) -> Result<()> {
        self.db.engine.snapshot()?.try_scan(&[keys::CONTENT], &[keys::CONTENT + 1], |key, value| {
            let cid = Cid::try_from(&key[1..]).map_err(|e| damaged(key, e.to_string()))?;
            Ok(visit(&cid, &decode(key, value)?))
        })
    }

    /// Drops the local replica of each of `roots` that is unreferenced when the transaction reads
    /// it.
    ///
    /// Deletes the record if no backend holds a replica, or if it has had no local replica since
    /// before `oldest_s`. Returns the number of deleted records.
    pub fn remove_unreferenced(&self, roots: &[Cid], (now_s, oldest_s): (i64, i64)) -> Result<u64> {
        let mut removed = 0;
        for page in roots.chunks(PAGE) {
            removed += self.db.run(|tx| {
                let mut count = 0;
                for root in page {
                    let key = keys::of_cid(keys::CONTENT, root);
                    let record: Option<ContentRecord> = tx.get(&key)?;
                    let Some(record) = record.filter(|record| record.refs == 0) else { continue };
                    let here = record.copies.iter().any(|copy| copy.backend.is_local());
                    if !record.is_elsewhere() || (!here && record.accessed_s < oldest_s) {
                        tx.remove(key);
                        count += 1;
                    } else if here {
                        // Drop the local replica. The content can still be restored from a backend
                        // for a while.
                        let mut after = record.clone();
                        after.copies.retain(|copy| !copy.backend.is_local());
                        after.accessed_s = now_s;
                        tx.put_content(root, Some(&record), &after)?;
                    }
                }
                Ok(count)
            })?;
        }
        Ok(removed)
    }

    /// Records read times, in seconds, on records that are at least `apart_s` out of date. The rows
    /// are not marked dirty, because a read does not justify a checkpoint.
    pub fn set_contents_read(&self, times: &[(Cid, i64)], apart_s: i64) -> Result<()> {
        self.db.run(|tx| {
            for (root, at_s) in times {
                let key = keys::of_cid(keys::CONTENT, root);
                let record: Option<ContentRecord> = tx.get(&key)?;
                let behind = |record: &ContentRecord| {
                    record.refs > 0 && at_s.saturating_sub(record.accessed_s) >= apart_s
                };
                if let Some(mut record) = record.filter(behind) {
                    record.accessed_s = *at_s;
                    tx.inner.put(&key, &encode(&record));
                }
            }
            Ok(())
        })
    }

    pub fn forget_backend(&self, backend: &BackendId) -> Result<u64> {
        self.update_all_contents(&mut |_, record, _| {
            record.copies.retain(|copy| copy.backend != *backend);
        })
    }

    /// Merges `new` replicas into `into`. An existing replica on the same backend is replaced if it
    /// is lost, corrupt or released, or if it was only claimed and is now verified.
    pub fn merge_copies(into: &mut Vec<CopyRecord>, new: &[CopyRecord]) {
        for copy in new {
            match into.iter_mut().find(|held| held.backend == copy.backend) {
                None => into.push(copy.clone()),
                Some(held) => {
                    let better = match held.state {
                        CopyState::Lost | CopyState::Corrupt | CopyState::Released => true,
                        CopyState::Claimed => copy.state == CopyState::Verified,
                        CopyState::Verified => false,
                    };
                    if better {
                        held.clone_from(copy);
                    }
                }
            }
        }
    }

    /// Like `RestorePoints::is_stored`, without the versions that must be rebuilt first.
    pub fn is_stored_in_blocks(&self, root: &Cid) -> Result<bool> {
        let Some(record) = self.content(root)? else { return Ok(false) };
        if record.good_copies().next().is_some() || root.hash().code() == cid::IDENTITY {
            return Ok(true);
        }
        // A cache holds new files without a replica record.
        Ok(record.refs > 0 && record.copies.is_empty() && self.backends.is_cache_noted()?)
    }
}

/// Returns up to `limit` rows after `after` from a table keyed by CID.
fn cid_page<T: Stored>(
    reader: &dyn Reader,
    table: u8,
    after: Option<&Cid>,
    limit: usize,
) -> Result<Vec<(Cid, T)>> {
    let start = after.map_or(vec![table], |cid| [keys::of_cid(table, cid), vec![0]].concat());
    let mut rows = Vec::new();
    reader.scan(&start, &[table + 1], &mut |key, value| {
        if rows.len() == limit {
            return ControlFlow::Break(());
        }
        let cid = Cid::try_from(&key[1..]).map_err(|e| damaged(key, e.to_string()));
        rows.push(cid.and_then(|cid| Ok((cid, decode(key, value)?))));
        ControlFlow::Continue(())
    })?;
    rows.into_iter().collect()
}
