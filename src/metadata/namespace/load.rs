use std::collections::HashMap;
use std::ops::ControlFlow;

use super::contents::{ContentChange, cid_page};
use super::stats::Delta;
use super::{Change, Namespace, Tx};
use crate::metadata::records::{OrderRecord, decode, encode};
use crate::metadata::{DentryRecord, InodeRecord, MetadataError, QueueRecord, keys};
use crate::runtime::pipeline;
use crate::types::{Cid, FileKind, Ino};

/// Rows that one transaction loads at most: enough for an engine to write them
/// out as they are.
const LOADED: usize = 40_000;
/// Names whose links one transaction counts.
const PAGE: usize = 1024;
/// Numbers passed over after a recovery: what was made and removed again, or made
/// since the checkpoint, left no row, and no number comes twice.
const GAP: u64 = 1 << 32;

impl Namespace {
    /// Loads rows of a recovered checkpoint into an empty tree; derived rows
    /// (order, parents, orphans, counters, numbers) are made again. Each row
    /// comes once, as it last was. None is marked: their checkpoint has them.
    ///
    /// # Errors
    /// Of the iterator; `Storage`. Then the tree is not to be used.
    pub fn load_rows(
        &self,
        rows: &mut dyn Iterator<Item = Result<Change, MetadataError>>,
    ) -> Result<u64, MetadataError> {
        let (mut count, mut highest, mut linked) = (0, Ino::ROOT.0, false);
        let read = || {
            let page = next_page(rows)?;
            count += page.len() as u64;
            for change in &page {
                if let Change::Inode(_, Some(inode)) = change {
                    linked |= inode.kind != FileKind::Directory && inode.nlink > 1;
                }
                if let Change::Inode(ino, _) = change
                    && !ino.is_frozen()
                {
                    highest = highest.max(ino.0);
                }
            }
            Ok((!page.is_empty()).then_some(page))
        };
        let write = |page: Vec<Change>| {
            self.run(|tx| page.iter().try_for_each(|row| load(tx, row).map(|()| tx.marked.clear())))
        };
        pipeline(read, write, MetadataError::from)?;
        let next = highest.saturating_add(GAP);
        self.run(|tx| {
            tx.inner.put(keys::NEXT_INO, &encode(&next));
            Ok(())
        })?;
        *self.numbers.lock() = next..next;
        if linked {
            self.count_links()?;
        }
        self.recount_quotas()?;
        Ok(count)
    }

    /// As [`Namespace::update_all_contents`], in a tree that was loaded and that nobody uses yet:
    /// many at a time, and none is marked. For what each recovery works out anew.
    ///
    /// # Errors
    /// `Storage`, `Contended`.
    pub fn update_loaded_contents(
        &self,
        change: &mut ContentChange<'_>,
    ) -> Result<u64, MetadataError> {
        let (mut after, mut count) = (None, 0);
        loop {
            let (last, len) = self.run(|tx| {
                // Each row of the queue has a content: as many of them reach at least as far.
                let page = cid_page(tx.inner, keys::CONTENT, after.as_ref(), LOADED)?;
                let queue = cid_page(tx.inner, keys::QUEUE, after.as_ref(), LOADED)?;
                let queue: HashMap<Cid, QueueRecord> = queue.into_iter().collect();
                for (root, record) in &page {
                    tx.update_content(root, (record, queue.get(root)), change)?;
                    tx.marked.clear();
                }
                Ok((page.last().map(|(root, _)| *root), page.len()))
            })?;
            (after, count) = (last, count + len as u64);
            if len < LOADED {
                return Ok(count);
            }
        }
    }

    /// Counts the names per parent of every inode with several links.
    fn count_links(&self) -> Result<(), MetadataError> {
        let mut start = vec![keys::DENTRY];
        loop {
            let mut page = Vec::new();
            self.engine.snapshot()?.scan(&start, &[keys::DENTRY + 1], &mut |key, value| {
                page.push((key.to_vec(), value.to_vec()));
                if page.len() == PAGE { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            self.run(|tx| {
                for (key, value) in &page {
                    let dentry: DentryRecord = decode(key, value)?;
                    let Some(parent) = keys::number_in(key) else { continue };
                    // A name without an inode is a finding of `check`, not a
                    // reason to recover nothing.
                    let inode: Option<InodeRecord> = match dentry.kind {
                        FileKind::Directory => None,
                        _ => tx.get(&keys::inode(dentry.ino))?,
                    };
                    if inode.is_some_and(|inode| inode.nlink > 1) {
                        let key = keys::under(keys::PARENT, dentry.ino, &parent.to_be_bytes());
                        let count = tx.get::<u32>(&key)?.unwrap_or(0);
                        tx.inner.put(&key, &encode(&(count + 1)));
                    }
                }
                Ok(())
            })?;
            let Some((last, _)) = page.pop() else { return Ok(()) };
            start = last;
            start.push(0);
        }
    }
}

/// A long attribute or target counts as a row for each 256 bytes.
fn next_page(
    rows: &mut dyn Iterator<Item = Result<Change, MetadataError>>,
) -> Result<Vec<Change>, MetadataError> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    while page.len() + bytes / 256 < LOADED
        && let Some(change) = rows.next().transpose()?
    {
        bytes += match &change {
            Change::Xattr(_, _, Some(value)) => value.len(),
            Change::Inode(_, Some(inode)) => inode.target.len(),
            _ => 0,
        };
        page.push(change);
    }
    Ok(page)
}

fn load(tx: &mut Tx<'_>, change: &Change) -> Result<(), MetadataError> {
    match change {
        Change::Inode(ino, Some(inode)) => {
            // The root of an empty tree is replaced.
            let before = (*ino == Ino::ROOT).then(|| tx.inode(*ino)).transpose()?;
            if !ino.is_frozen() {
                Delta::inode(&mut tx.delta, before.as_ref(), Some(inode));
            }
            if inode.nlink == 0 {
                tx.inner.put(&keys::number(keys::ORPHAN, ino.0), &[1]);
            }
            tx.put_inode(*ino, inode);
        }
        Change::Dentry(parent, name, Some(dentry)) => {
            let order = keys::under(keys::ORDER, *parent, &dentry.cookie.to_be_bytes());
            let row = OrderRecord { name: name.clone(), ino: dentry.ino, kind: dentry.kind };
            tx.inner.put(&order, &encode(&row));
            tx.put(keys::under(keys::DENTRY, *parent, name.as_bytes()), dentry);
        }
        Change::Xattr(ino, name, Some(value)) => {
            tx.inner.put(&keys::under(keys::XATTR, *ino, name), value);
        }
        Change::Content(root, Some(record)) => {
            tx.count_content(None, Some(record))?;
            tx.index_pin(root, (None, None), (Some(record), None));
            tx.put(keys::of_cid(keys::CONTENT, root), record);
        }
        // Deletions are resolved by the reader; events have `load_events`.
        _ => {}
    }
    Ok(())
}
