//! Copies a subtree from a view of the tree: entries, attributes and content references. No file
//! data is read or written. This creates snapshots, and restores files into the live tree. The
//! inode at which a copy starts is its *top*.
//!
//! An interrupted copy leaves a consistent tree, because each directory record counts only the
//! entries copied so far.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use cairnfs_base::types::{BackendId, FileKind, Ino, Name, Timestamp};

use super::directory::Tree;
use super::entries::{EMPTY_DIRECTORY_LINKS, count_link, dentry_key, order_key};
use super::limits::FIRST_COOKIE;
use super::origin::ATTRIBUTE as ORIGIN;
use super::quota::charge::charge_new;
use super::view::TreeView;
use crate::catalog::references::{share_content, take_ignored_content};
use crate::database::{Database, Tx};
use crate::engine::traits::Reader;
use crate::error::Result;
use crate::keys;
use crate::records::{DentryRecord, InodeRecord, OrderRecord, damaged, decode, encode};
use crate::restore_points::deltas::DeltaRows;
use crate::restore_points::sources::{Availability, Sources};

/// Maximum number of entries created per transaction.
const PAGE: usize = 512;

/// Totals of a copied tree. Hard-linked inodes count once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TreeCounts {
    /// Number of regular files, symlinks and special nodes.
    pub files: u64,
    /// Number of directories, including the top one.
    pub directories: u64,
    /// Sum of the sizes of regular files.
    pub bytes: u64,
}

/// Progress callback, called after each page. An error aborts the copy.
pub type CopyProgress<'p> = &'p mut dyn FnMut(&TreeCounts) -> Result<()>;

/// The state that the copies of one restore share.
#[derive(Default)]
pub struct Restoration {
    /// The new numbers of the hard-linked inodes that were copied.
    pub links: HashMap<Ino, Ino>,
    /// If present, the files whose content it cannot supply are left out.
    pub sources: Option<Arc<dyn Sources>>,
    /// The replication policy that the top of the next copy gets in place of its own.
    pub top_rule: Option<String>,
    /// Whether ignored inodes are copied, and stay ignored. Their data must be in the local store.
    pub copies_ignored: bool,
    /// The number of files that were left out.
    pub lost_files: u64,
    /// The number of omitted files whose content is on an unreachable backend.
    pub unreachable_files: u64,
    /// The unreachable backends that have the content of omitted files.
    pub unreachable_backends: BTreeSet<BackendId>,
    /// The first of the files that were left out.
    pub first_lost: Vec<Ino>,
}

impl Restoration {
    /// Maximum length of `first_lost`.
    const LISTED_FILES: usize = 100;

    /// Returns the state of a restore that copies only what `sources` can supply.
    pub fn limited_to(sources: Arc<dyn Sources>) -> Self {
        Self { sources: Some(sources), ..Self::default() }
    }

    /// Returns whether a file is left out, and records it if so.
    pub fn skips(&mut self, deltas: &DeltaRows, ino: Ino, inode: &InodeRecord) -> Result<bool> {
        let Some(sources) = &self.sources else { return Ok(false) };
        let Some(root) = inode.content else { return Ok(false) };
        if inode.kind != FileKind::File {
            return Ok(false);
        }

        match deltas.availability(&root, sources.as_ref())? {
            Availability::Readable => return Ok(false),
            Availability::Unreachable(backends) => {
                self.unreachable_files += 1;
                self.unreachable_backends.extend(backends);
            }
            Availability::Lost => {}
        }

        self.lost_files += 1;
        if self.first_lost.len() < Self::LISTED_FILES {
            self.first_lost.push(ino);
        }
        Ok(true)
    }
}

/// The source of the inode numbers that the copies get.
pub(crate) enum InodeNumbering<'r> {
    /// Numbers in the range of this snapshot.
    Snapshot(u64),
    /// Fresh numbers in the live tree, for a copy that goes into the directory `below`.
    Live { below: Ino, restoration: &'r mut Restoration },
}

/// A name and a reserved cookie in a parent directory.
pub(crate) struct EntrySlot {
    pub parent: Ino,
    pub name: Name,
    pub cookie: u64,
}

/// A directory entry and its inode, waiting to be written with the next page of the copy.
struct PendingEntry {
    slot: EntrySlot,
    ino: Ino,
    /// The inode is hard-linked and may already have been copied under another name.
    is_hard_linked: bool,
    inode: InodeRecord,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The components that a copy reads and writes.
pub(super) struct CopyRows<'c> {
    pub db: &'c Database,
    pub tree: &'c Tree,
    pub deltas: &'c DeltaRows,
}

/// A directory that has been copied without its entries so far.
struct PendingDirectory {
    source: Ino,
    copy: Ino,
}

/// The result of a complete copy.
pub(crate) struct CopiedTree {
    /// The inode number of the copy of the top.
    pub top: Ino,
    pub counts: TreeCounts,
}

/// One copy of a subtree in progress, for a snapshot or a restore.
pub(crate) struct TreeCopier<'c, 'p> {
    rows: CopyRows<'c>,
    source: &'c TreeView<'c>,
    numbering: InodeNumbering<'c>,
    now: Timestamp,
    /// The copies that are queued for the next transaction.
    entries: Vec<PendingEntry>,
    pending_directories: Vec<PendingDirectory>,
    counts: TreeCounts,
    progress: CopyProgress<'p>,
}

impl<'c, 'p> TreeCopier<'c, 'p> {
    pub(super) fn new(
        rows: CopyRows<'c>,
        source: &'c TreeView<'c>,
        numbering: InodeNumbering<'c>,
        now: Timestamp,
        progress: CopyProgress<'p>,
    ) -> Self {
        Self {
            rows,
            source,
            numbering,
            now,
            entries: Vec::new(),
            pending_directories: Vec::new(),
            counts: TreeCounts::default(),
            progress,
        }
    }

    /// Copies `top` and everything below it to `slot`.
    pub fn copy(mut self, top: Ino, slot: EntrySlot) -> Result<CopiedTree> {
        let copied_top = self.queue_inode(top, self.source.inode(top)?, slot)?;
        self.adjust_top(top)?;
        while let Some(directory) = self.pending_directories.pop() {
            self.queue_children(&directory)?;
        }

        self.write_page()?;
        Ok(CopiedTree { top: copied_top, counts: self.counts })
    }

    /// Edits the queued copy of `top`. In a snapshot it is restricted by the permissions of its
    /// ancestors, and in a restore it may get another policy rule.
    fn adjust_top(&mut self, top: Ino) -> Result<()> {
        let Some(entry) = self.entries.first_mut() else { return Ok(()) };
        match &mut self.numbering {
            InodeNumbering::Snapshot(_) => {
                self.rows.tree.restrict_to_ancestors(top, &mut entry.inode, &mut entry.xattrs)?;
            }
            InodeNumbering::Live { restoration, .. } => {
                if let Some(rule) = restoration.top_rule.take() {
                    entry.inode.policy = rule;
                }
            }
        }
        Ok(())
    }

    /// Queues the copies of a directory's entries, except for files that a restore leaves out.
    fn queue_children(&mut self, directory: &PendingDirectory) -> Result<()> {
        let mut after = None;
        loop {
            let page = self.source.dentries_after(directory.source, after.as_ref())?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(last.clone());

            for (name, DentryRecord { ino, cookie, .. }) in page {
                let inode = self.source.inode(ino)?;
                if inode.is_ignored && !self.copies_ignored() {
                    continue;
                }
                if let InodeNumbering::Live { restoration, .. } = &mut self.numbering
                    && restoration.skips(self.rows.deltas, ino, &inode)?
                {
                    continue;
                }
                self.queue_inode(ino, inode, EntrySlot { parent: directory.copy, name, cookie })?;
            }
        }
    }

    fn copies_ignored(&self) -> bool {
        matches!(&self.numbering, InodeNumbering::Live { restoration, .. } if restoration.copies_ignored)
    }

    /// Returns the inode number for the copy of `ino`. All links to one inode get the same number.
    fn ino_for_copy(&mut self, ino: Ino, is_hard_linked: bool) -> Result<Ino> {
        match &mut self.numbering {
            InodeNumbering::Snapshot(number) => Ok(ino.in_snapshot(*number)),
            InodeNumbering::Live { restoration, .. } => {
                if let Some(copied) = restoration.links.get(&ino) {
                    return Ok(*copied);
                }
                let copy = self.rows.db.next_ino()?;
                if is_hard_linked {
                    restoration.links.insert(ino, copy);
                }
                Ok(copy)
            }
        }
    }

    /// Queues the copy of one inode for the next write, and returns its new number.
    fn queue_inode(&mut self, ino: Ino, mut original: InodeRecord, slot: EntrySlot) -> Result<Ino> {
        let is_directory = original.kind == FileKind::Directory;
        let is_hard_linked = !is_directory && original.nlink > 1;
        let copy = self.ino_for_copy(ino, is_hard_linked)?;
        let mut xattrs = Vec::new();
        if original.has_xattrs {
            xattrs = self.source.xattrs(ino)?;
            let origin = self.source.rows.get(&keys::under(keys::XATTR, ino, ORIGIN))?;
            xattrs.extend(origin.map(|value| (ORIGIN.to_vec(), value)));
        }

        // A directory has content only if it was imported from an archive, whose blocks it keeps.
        if is_directory
            && let Some(root) = original.content
            && !self.rows.deltas.is_stored(&root)?
        {
            // The directory's imported blocks have expired, so it gets a new CID.
            original.content = None;
            xattrs.retain(|(name, _)| name != ORIGIN);
        }

        let mut inode = InodeRecord {
            parent: slot.parent,
            nlink: if is_directory { EMPTY_DIRECTORY_LINKS } else { 1 },
            has_xattrs: !xattrs.is_empty(),
            is_ignored: original.is_ignored && self.copies_ignored(),
            ..original
        };
        if is_directory {
            inode.entries = 0;
            inode.size = 0;
            inode.next_cookie = FIRST_COOKIE;
            self.pending_directories.push(PendingDirectory { source: ino, copy });
        }

        if matches!(self.numbering, InodeNumbering::Live { .. }) {
            inode.ctime = self.now;
        }

        self.entries.push(PendingEntry { slot, ino: copy, is_hard_linked, inode, xattrs });
        if self.entries.len() == PAGE {
            self.write_page()?;
        }
        Ok(copy)
    }

    /// Writes the queued entries in one transaction, and reports the progress.
    fn write_page(&mut self) -> Result<()> {
        let entries = std::mem::take(&mut self.entries);
        debug_assert!(entries.len() <= PAGE, "a page of copies is too large");
        let live_directory = match self.numbering {
            InodeNumbering::Snapshot(_) => None,
            InodeNumbering::Live { below, .. } => Some(below),
        };

        let source = self.source.rows.as_ref();
        let now = self.now;
        let written = self.rows.db.run(|tx| put_page(tx, &entries, source, now, live_directory))?;
        self.counts.files += written.files;
        self.counts.directories += written.directories;
        self.counts.bytes += written.bytes;
        (self.progress)(&self.counts)
    }
}

/// Writes one page of entries. `live_directory` is the directory that receives a restored copy, or
/// `None` for a snapshot.
fn put_page(
    tx: &mut Tx<'_>,
    entries: &[PendingEntry],
    source: &dyn Reader,
    now: Timestamp,
    live_directory: Option<Ino>,
) -> Result<TreeCounts> {
    let mut counts = TreeCounts::default();
    let same_parent = |a: &PendingEntry, b: &PendingEntry| a.slot.parent == b.slot.parent;
    for siblings in entries.chunk_by(same_parent) {
        let parent = siblings[0].slot.parent;
        let mut directory = tx.directory(parent)?;
        for entry in siblings {
            put_entry(tx, &mut directory, entry);

            let earlier_copy =
                if entry.is_hard_linked { tx.get(&keys::inode(entry.ino))? } else { None };
            match earlier_copy {
                Some(inode) => put_link(tx, entry, inode)?,
                None => put_new_inode(tx, entry, source, now, live_directory, &mut counts)?,
            }
        }
        tx.put_inode(parent, &directory);
    }

    Ok(counts)
}

/// Writes the two rows of an entry and updates `directory`. The caller must store that record.
fn put_entry(tx: &mut Tx<'_>, directory: &mut InodeRecord, entry: &PendingEntry) {
    let EntrySlot { parent, name, cookie } = &entry.slot;
    let ino = entry.ino;
    let kind = entry.inode.kind;
    let cookie = *cookie;
    directory.entries += 1;
    directory.size += name.as_bytes().len() as u64;
    directory.nlink += u32::from(kind == FileKind::Directory);
    directory.next_cookie = directory.next_cookie.max(cookie + 1);
    tx.put(dentry_key(*parent, name), &DentryRecord { ino, kind, cookie });
    let order = OrderRecord { name: name.clone(), ino, kind };
    tx.inner.put(&order_key(*parent, cookie), &encode(&order));
}

/// Adds a hard link to an inode that was already copied.
fn put_link(tx: &mut Tx<'_>, entry: &PendingEntry, copied: InodeRecord) -> Result<()> {
    // Links are counted per directory only for hard-linked inodes, so the first has no count yet.
    if copied.nlink == 1 {
        count_link(tx, entry.ino, copied.parent, 1)?;
    }
    count_link(tx, entry.ino, entry.slot.parent, 1)?;
    tx.put_inode(entry.ino, &InodeRecord { nlink: copied.nlink + 1, ..copied });
    Ok(())
}

/// Writes a new inode with its extended attributes, shares its content and adds it to `counts`.
fn put_new_inode(
    tx: &mut Tx<'_>,
    entry: &PendingEntry,
    source: &dyn Reader,
    now: Timestamp,
    live_directory: Option<Ino>,
    counts: &mut TreeCounts,
) -> Result<()> {
    let inode = &entry.inode;
    match inode.kind {
        FileKind::Directory => counts.directories += 1,
        _ => counts.files += 1,
    }

    if inode.kind == FileKind::File {
        counts.bytes += inode.size;
    }

    if let Some(root) = &inode.ignored_content() {
        let key = keys::of_cid(keys::CONTENT, root);
        let value = source.get(&key)?.ok_or_else(|| damaged(&key, "the row is missing"))?;
        take_ignored_content(tx, root, &decode(&key, &value)?)?;
    } else if let Some(root) = &inode.content {
        share_content(tx, root, source, now)?;
    }

    for (name, value) in &entry.xattrs {
        let key = keys::under(keys::XATTR, entry.ino, name);
        tx.inner.put(&key, value);
        tx.marked.push(key);
    }

    if let Some(live_directory) = live_directory {
        tx.delta.inode(None, Some(inode));
        // Quotas are not copied, so every inode is charged to those of `live_directory`.
        charge_new(tx, live_directory, inode)?;
    }
    tx.put_inode(entry.ino, inode);
    Ok(())
}
