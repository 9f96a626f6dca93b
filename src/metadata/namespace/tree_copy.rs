//! Copies a subtree from an engine snapshot: entries, attributes and content references. No file
//! data is read or written.
//!
//! An interrupted copy leaves a consistent tree, because each directory record counts only the
//! entries copied so far.

use std::collections::HashMap;

use super::entries::{count_link, dentry_key, order_key};
use super::limits::FIRST_COOKIE;
use super::{directory, xattrs};
use crate::metadata::database::{Namespace, Tx};
use crate::metadata::engine::traits::Reader;
use crate::metadata::error::MetadataError;
use crate::metadata::keys;
use crate::metadata::records::{
    DentryRecord, InodeRecord, OrderRecord, Stored, damaged, decode, encode,
};
use crate::types::{FileKind, Ino, Name, Timestamp};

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
pub type CopyProgress<'p> = &'p mut dyn FnMut(&TreeCounts) -> Result<(), MetadataError>;

/// How inode numbers are assigned to the copies.
pub(crate) enum InodeNumbering {
    /// Numbers in the range of this snapshot.
    Snapshot(u64),
    /// Fresh numbers in the live tree below this directory. The map holds the numbers already
    /// assigned to hard-linked inodes.
    Live(Ino, HashMap<Ino, Ino>),
}

/// A name and a reserved cookie in a parent directory.
pub(crate) struct EntrySlot {
    pub parent: Ino,
    pub name: Name,
    pub cookie: u64,
}

struct Entry {
    slot: EntrySlot,
    ino: Ino,
    /// The inode is hard-linked and may already have been copied under another name.
    linked: bool,
    inode: InodeRecord,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

pub(crate) struct TreeCopier<'c, 'p> {
    tree: &'c Namespace,
    /// The engine snapshot to copy from.
    from: &'c dyn Reader,
    numbers: InodeNumbering,
    now: Timestamp,
    entries: Vec<Entry>,
    /// Source and destination of each directory whose entries are still to be copied.
    stack: Vec<(Ino, Ino)>,
    counts: TreeCounts,
    progress: CopyProgress<'p>,
}

impl<'c, 'p> TreeCopier<'c, 'p> {
    pub fn new(
        tree: &'c Namespace,
        from: &'c dyn Reader,
        numbers: InodeNumbering,
        now: Timestamp,
        progress: CopyProgress<'p>,
    ) -> Self {
        let (entries, stack) = (Vec::new(), Vec::new());
        Self { tree, from, numbers, now, entries, stack, counts: TreeCounts::default(), progress }
    }

    /// Copies `top` and everything below it to `slot`. Returns the copy's inode number and totals.
    pub fn copy(mut self, top: Ino, slot: EntrySlot) -> Result<(Ino, TreeCounts), MetadataError> {
        let copied = self.add(top, slot)?;
        if let (InodeNumbering::Snapshot(_), Some(entry)) =
            (&self.numbers, self.entries.first_mut())
        {
            self.tree.restrict_to_ancestors(top, &mut entry.inode, &mut entry.xattrs)?;
        }
        while let Some((from, to)) = self.stack.pop() {
            let mut after = 0;
            loop {
                let page = directory::page(self.from, from, after, PAGE)?;
                after = page.entries.last().map_or(after, |(_, dentry)| dentry.cookie);
                for (name, dentry) in page.entries {
                    self.add(dentry.ino, EntrySlot { parent: to, name, cookie: dentry.cookie })?;
                }
                if page.last {
                    break;
                }
            }
        }
        self.write()?;
        Ok((copied, self.counts))
    }

    fn row<T: Stored>(&self, key: &[u8]) -> Result<Option<T>, MetadataError> {
        self.from.get(key)?.map(|value| decode(key, &value)).transpose()
    }

    fn number_of(&mut self, ino: Ino, linked: bool) -> Result<Ino, MetadataError> {
        match &mut self.numbers {
            InodeNumbering::Snapshot(number) => Ok(ino.in_snapshot(*number)),
            InodeNumbering::Live(_, given) => {
                if let Some(known) = given.get(&ino) {
                    return Ok(*known);
                }
                let new = self.tree.next_ino()?;
                if linked {
                    given.insert(ino, new);
                }
                Ok(new)
            }
        }
    }

    fn add(&mut self, ino: Ino, slot: EntrySlot) -> Result<Ino, MetadataError> {
        let key = keys::inode(ino);
        let row: Option<InodeRecord> = self.row(&key)?;
        let row = row.ok_or_else(|| {
            damaged(&key, "a directory entry refers to this inode, but it is missing")
        })?;
        let is_directory = row.kind == FileKind::Directory;
        let linked = !is_directory && row.nlink > 1;
        let new = self.number_of(ino, linked)?;
        let xattrs = if row.has_xattrs { xattrs::all_of(self.from, ino)? } else { Vec::new() };
        let mut inode = InodeRecord {
            parent: slot.parent,
            nlink: if is_directory { 2 } else { 1 },
            has_xattrs: !xattrs.is_empty(),
            ..row
        };
        if is_directory {
            (inode.entries, inode.size, inode.next_cookie) = (0, 0, FIRST_COOKIE);
            self.stack.push((ino, new));
        }
        if matches!(self.numbers, InodeNumbering::Live(..)) {
            inode.ctime = self.now;
        }
        self.entries.push(Entry { slot, ino: new, linked, inode, xattrs });
        if self.entries.len() == PAGE {
            self.write()?;
        }
        Ok(new)
    }

    fn write(&mut self) -> Result<(), MetadataError> {
        let entries = std::mem::take(&mut self.entries);
        let below = match self.numbers {
            InodeNumbering::Snapshot(_) => None,
            InodeNumbering::Live(below, _) => Some(below),
        };
        let (from, now) = (self.from, self.now);
        let made = self.tree.run(|tx| put_all(tx, &entries, (from, now), below))?;
        self.counts.files += made.files;
        self.counts.directories += made.directories;
        self.counts.bytes += made.bytes;
        (self.progress)(&self.counts)
    }
}

/// Writes one page of entries. `below` is the live directory that receives the copy, or `None` for
/// a snapshot.
fn put_all(
    tx: &mut Tx<'_>,
    entries: &[Entry],
    moment: (&dyn Reader, Timestamp),
    below: Option<Ino>,
) -> Result<TreeCounts, MetadataError> {
    let mut counts = TreeCounts::default();
    // The record of the previous entry's parent directory.
    let mut last: Option<(Ino, InodeRecord)> = None;
    for entry in entries {
        let parent = entry.slot.parent;
        if last.as_ref().is_none_or(|(ino, _)| *ino != parent) {
            if let Some((ino, row)) = last.take() {
                tx.put_inode(ino, &row);
            }
            last = Some((parent, tx.directory(parent)?));
        }
        if let Some((_, directory)) = &mut last {
            put_name(tx, directory, entry);
        }
        let known = if entry.linked { tx.get(&keys::inode(entry.ino))? } else { None };
        match known {
            Some(known) => put_link(tx, entry, known)?,
            None => put_node(tx, entry, moment, below, &mut counts)?,
        }
    }
    if let Some((ino, row)) = last {
        tx.put_inode(ino, &row);
    }
    Ok(counts)
}

fn put_name(tx: &mut Tx<'_>, directory: &mut InodeRecord, entry: &Entry) {
    let EntrySlot { parent, name, cookie } = &entry.slot;
    let (ino, kind, cookie) = (entry.ino, entry.inode.kind, *cookie);
    directory.entries += 1;
    directory.size += name.as_bytes().len() as u64;
    directory.nlink += u32::from(kind == FileKind::Directory);
    directory.next_cookie = directory.next_cookie.max(cookie + 1);
    tx.put(dentry_key(*parent, name), &DentryRecord { ino, kind, cookie });
    let order = OrderRecord { name: name.clone(), ino, kind };
    tx.inner.put(&order_key(*parent, cookie), &encode(&order));
}

/// Adds a hard link to an inode that was already copied.
fn put_link(tx: &mut Tx<'_>, entry: &Entry, known: InodeRecord) -> Result<(), MetadataError> {
    if known.nlink == 1 {
        count_link(tx, entry.ino, known.parent, 1)?;
    }
    count_link(tx, entry.ino, entry.slot.parent, 1)?;
    tx.put_inode(entry.ino, &InodeRecord { nlink: known.nlink + 1, ..known });
    Ok(())
}

fn put_node(
    tx: &mut Tx<'_>,
    entry: &Entry,
    (from, now): (&dyn Reader, Timestamp),
    below: Option<Ino>,
    counts: &mut TreeCounts,
) -> Result<(), MetadataError> {
    let inode = &entry.inode;
    match inode.kind {
        FileKind::Directory => counts.directories += 1,
        _ => counts.files += 1,
    }
    if inode.kind == FileKind::File {
        counts.bytes += inode.size;
    }
    if let Some(root) = &inode.content {
        tx.share_content(root, from, now)?;
    }
    for (name, value) in &entry.xattrs {
        let key = keys::under(keys::XATTR, entry.ino, name);
        tx.inner.put(&key, value);
        tx.marked.push(key);
    }
    if let Some(below) = below {
        tx.delta.inode(None, Some(inode));
        // Quotas are not copied, so every inode has the chain of `below`.
        tx.charge_new(below, inode)?;
    }
    tx.put_inode(entry.ino, inode);
    Ok(())
}
