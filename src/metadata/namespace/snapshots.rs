//! Snapshots: the tree, or a part of it, as it was at one moment (decision 0018).
//!
//! A snapshot is ordinary rows, in a range of inode numbers of its own: whoever asks what
//! a content is needed for finds it among the inodes that refer to it, as any file. It
//! hangs in a directory that no other lists, [`Ino::SNAPSHOTS`]; its number is its cookie
//! there, which never comes again. While it is made or removed its name begins with a
//! dot; what a crash leaves so goes before the next one is made or removed.

use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::entries::{NewNode, dentry_key, new_inode, order_key, remove_entry};
use super::limits::{FIRST_COOKIE, MAX_LINKS};
use super::tree_copy::{CopyProgress, EntrySlot, InodeNumbering, TreeCopier, TreeCounts};
use crate::metadata::database::{Namespace, Tx};
use crate::metadata::error::MetadataError;
use crate::metadata::keys;
use crate::metadata::records::{DentryRecord, InodeRecord, OrderRecord, damaged, decode, encode};
use crate::types::{FileKind, Ino, Name, Timestamp};
/// The attribute of a snapshot's top that says what it is.
const NOTE_XATTR: &[u8] = b"system.cairn.snapshot";
/// The newest format of that.
const FORMAT: u32 = 1;
/// Rows that one transaction removes.
const PAGE: usize = 512;
/// Snapshots have lower numbers, so that inode numbers are positive for who reads them
/// as signed.
const MAX_SNAPSHOTS: u64 = 1 << 19;

/// What a snapshot is of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotNote {
    format: u32,
    /// When it was made.
    pub created: Timestamp,
    /// The directory that it shows, from the root, for people.
    pub path: String,
    /// Files, links and special nodes.
    pub files: u64,
    /// Directories.
    pub directories: u64,
    /// Sum of file sizes.
    pub bytes: u64,
}

impl SnapshotNote {
    /// Reads its JSON.
    ///
    /// # Errors
    /// `TooNew`, `Damaged`.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetadataError> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let bad = |error: serde_json::Error| damaged(NOTE_XATTR, error.to_string());
        let head: Head = serde_json::from_slice(bytes).map_err(bad)?;
        if head.format > FORMAT {
            return Err(MetadataError::TooNew { found: head.format, supported: FORMAT });
        }
        serde_json::from_slice(bytes).map_err(bad)
    }
}

fn hidden(name: &Name) -> Result<Name, MetadataError> {
    let bytes = [&b"."[..], name.as_bytes()].concat();
    Name::new(bytes).map_err(|_| MetadataError::Invalid("the name of a snapshot is too long"))
}

/// Gives an entry of the directory another name, at its place.
fn rename(
    tx: &mut Tx<'_>,
    (from, to): (&Name, &Name),
    now: Timestamp,
) -> Result<(), MetadataError> {
    let folder = Ino::SNAPSHOTS;
    let mut directory = tx.directory(folder)?;
    let dentry: DentryRecord = tx.get(&dentry_key(folder, from))?.ok_or(MetadataError::NotFound)?;
    let longer = to.as_bytes().len() as u64;
    directory.size = (directory.size + longer).saturating_sub(from.as_bytes().len() as u64);
    (directory.mtime, directory.ctime) = (now, now);
    tx.remove(dentry_key(folder, from));
    tx.put(dentry_key(folder, to), &dentry);
    let order = OrderRecord { name: to.clone(), ino: dentry.ino, kind: dentry.kind };
    tx.inner.put(&order_key(folder, dentry.cookie), &encode(&order));
    tx.put_inode(folder, &directory);
    Ok(())
}

impl Namespace {
    /// Whether there ever was a snapshot.
    ///
    /// # Errors
    /// `Storage`.
    pub fn has_snapshots(&self) -> Result<bool, MetadataError> {
        Ok(self.engine.get(&keys::inode(Ino::SNAPSHOTS))?.is_some())
    }

    /// All snapshots, the oldest first, each with its top.
    ///
    /// # Errors
    /// `Damaged`, `Storage`.
    pub fn snapshots(&self) -> Result<Vec<(Name, Ino, SnapshotNote)>, MetadataError> {
        let mut found = Vec::new();
        for (name, dentry) in self.read_directory(Ino::SNAPSHOTS, 0, MAX_LINKS as usize)?.entries {
            if name.as_bytes().starts_with(b".") {
                continue;
            }
            let key = keys::under(keys::XATTR, dentry.ino, NOTE_XATTR);
            let value = self.engine.get(&key)?.unwrap_or_default();
            found.push((name, dentry.ino, SnapshotNote::decode(&value)?));
        }
        Ok(found)
    }

    /// Keeps a directory of the living tree, with all below it, as it is now. What is
    /// written and not committed is not in it. `path` is for people. No content that has
    /// a file now may be collected until this returns.
    ///
    /// # Errors
    /// `Exists`; `Invalid` for a name that begins with a dot or is too long;
    /// `NotADirectory`, `NotFound`; of `progress`; `Damaged`, `Storage`, `NoSpace`.
    pub fn create_snapshot(
        &self,
        name: &Name,
        (top, path): (Ino, &str),
        now: Timestamp,
        progress: CopyProgress<'_>,
    ) -> Result<SnapshotNote, MetadataError> {
        if name.as_bytes().starts_with(b".") {
            return Err(MetadataError::Invalid("the name of a snapshot begins with no dot"));
        }
        let _one = self.snapshots.lock();
        self.clear_unfinished()?;
        if self.lookup(Ino::SNAPSHOTS, name).is_ok() {
            return Err(MetadataError::Exists);
        }
        if self.inode(top)?.kind != FileKind::Directory {
            return Err(MetadataError::NotADirectory(top));
        }
        let hidden = hidden(name)?;
        let number = self.reserve_snapshot(now)?;
        let moment = self.engine.snapshot()?;
        let numbers = InodeNumbering::Snapshot(number);
        let copier = TreeCopier::new(self, moment.as_ref(), numbers, now, progress);
        let slot = EntrySlot { parent: Ino::SNAPSHOTS, name: hidden.clone(), cookie: number };
        let made = copier.copy(top, slot).and_then(|(copied, counts)| {
            let TreeCounts { files, directories, bytes } = counts;
            let path = path.to_owned();
            let note =
                SnapshotNote { format: FORMAT, created: now, path, files, directories, bytes };
            let text = serde_json::to_vec(&note)
                .map_err(|error| MetadataError::Storage(error.to_string()))?;
            self.run(|tx| {
                let inode = tx.inode(copied)?;
                let key = keys::under(keys::XATTR, copied, NOTE_XATTR);
                tx.inner.put(&key, &text);
                tx.marked.push(key);
                tx.put_inode(copied, &InodeRecord { has_xattrs: true, ..inode });
                rename(tx, (&hidden, name), now)
            })?;
            Ok(note)
        });
        if made.is_err()
            && let Err(error) = self.clear_unfinished()
        {
            tracing::warn!(%error, "a part of a snapshot stays until the next one is made");
        }
        made
    }

    /// Removes a snapshot: contents that nothing else refers to can be collected.
    ///
    /// # Errors
    /// `NotFound`; `Storage`, `NoSpace`, then it goes on before the next one is made.
    pub fn remove_snapshot(&self, name: &Name, now: Timestamp) -> Result<(), MetadataError> {
        let _one = self.snapshots.lock();
        self.clear_unfinished()?;
        if name.as_bytes().starts_with(b".") || !self.has_snapshots()? {
            return Err(MetadataError::NotFound);
        }
        let hidden = hidden(name)?;
        self.run(|tx| rename(tx, (name, &hidden), now))?;
        self.clear_unfinished()
    }

    /// Copies what is at `top` into the living tree, under a name that is not taken; all
    /// that `top` refers to stays meanwhile. A part of it may be there after an error.
    ///
    /// # Errors
    /// `Exists`, `NotADirectory`, `NotFound`, `QuotaExceeded`; of `progress`; `Storage`.
    pub fn copy_tree(
        &self,
        top: Ino,
        (parent, name): (Ino, &Name),
        now: Timestamp,
        progress: CopyProgress<'_>,
    ) -> Result<(Ino, TreeCounts), MetadataError> {
        let cookie = self.run(|tx| {
            let mut directory = tx.directory(parent)?;
            if directory.nlink == 0 {
                return Err(MetadataError::NotFound);
            }
            if tx.get::<DentryRecord>(&dentry_key(parent, name))?.is_some() {
                return Err(MetadataError::Exists);
            }
            let cookie = directory.next_cookie.max(FIRST_COOKIE);
            directory.next_cookie = cookie + 1;
            (directory.mtime, directory.ctime) = (now, now);
            tx.put_inode(parent, &directory);
            Ok(cookie)
        })?;
        let moment = self.engine.snapshot()?;
        let numbers = InodeNumbering::Live(parent, std::collections::HashMap::new());
        let slot = EntrySlot { parent, name: name.clone(), cookie };
        TreeCopier::new(self, moment.as_ref(), numbers, now, progress).copy(top, slot)
    }

    /// The number of the next snapshot; makes the directory when it is the first.
    fn reserve_snapshot(&self, now: Timestamp) -> Result<u64, MetadataError> {
        self.run(|tx| {
            let key = keys::inode(Ino::SNAPSHOTS);
            let known: Option<InodeRecord> = tx.get(&key)?;
            let root = tx.inode(Ino::ROOT)?;
            let mut directory = known.unwrap_or_else(|| {
                new_inode(&NewNode {
                    kind: FileKind::Directory,
                    mode: 0o755,
                    uid: root.uid,
                    gid: root.gid,
                    umask: None,
                    rdev: 0,
                    target: Vec::new(),
                    now,
                })
            });
            let number = directory.next_cookie.max(FIRST_COOKIE);
            if directory.nlink >= MAX_LINKS || number >= MAX_SNAPSHOTS {
                return Err(MetadataError::TooManyLinks(Ino::SNAPSHOTS));
            }
            directory.next_cookie = number + 1;
            tx.put_inode(Ino::SNAPSHOTS, &directory);
            Ok(number)
        })
    }

    /// Removes what a crash left of snapshots, unless one is being made or removed.
    ///
    /// # Errors
    /// `Storage`, `NoSpace`.
    pub fn finish_snapshots(&self) -> Result<(), MetadataError> {
        self.snapshots.try_lock().map_or(Ok(()), |_one| self.clear_unfinished())
    }

    /// Removes what is not whole, or not wanted any more.
    pub(super) fn clear_unfinished(&self) -> Result<(), MetadataError> {
        if !self.has_snapshots()? {
            return Ok(());
        }
        let now = self.inode(Ino::SNAPSHOTS)?.ctime;
        for (name, dentry) in self.read_directory(Ino::SNAPSHOTS, 0, MAX_LINKS as usize)?.entries {
            if name.as_bytes().starts_with(b".") {
                // Inodes last: as long as one is there, so are all references to contents.
                for table in [keys::ORDER, keys::PARENT, keys::DENTRY, keys::XATTR, keys::INODE] {
                    self.clear_rows(table, dentry.cookie, now)?;
                }
                self.run(|tx| {
                    let mut directory = tx.directory(Ino::SNAPSHOTS)?;
                    remove_entry(tx, (Ino::SNAPSHOTS, &mut directory), &name, &dentry, now);
                    tx.put_inode(Ino::SNAPSHOTS, &directory);
                    Ok(())
                })?;
            }
        }
        Ok(())
    }

    /// Removes the rows of a table that a snapshot has.
    fn clear_rows(&self, table: u8, snapshot: u64, now: Timestamp) -> Result<(), MetadataError> {
        let first = |snapshot| keys::number(table, Ino(0).in_snapshot(snapshot).0);
        let (mut start, end) = (first(snapshot), first(snapshot + 1));
        loop {
            let mut page: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
            self.engine.snapshot()?.scan(&start, &end, &mut |key, value| {
                page.push((key.to_vec(), value.to_vec()));
                if page.len() == PAGE { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
            self.run(|tx| {
                for (key, value) in &page {
                    // Of a row that does not decode a check counts what is left.
                    if table == keys::INODE
                        && let Ok(InodeRecord { content: Some(root), .. }) = decode(key, value)
                    {
                        tx.release_content(&root, now.seconds)?;
                    }
                    if keys::is_recorded(key) {
                        tx.remove(key.clone());
                    } else {
                        tx.inner.delete(key);
                    }
                }
                Ok(())
            })?;
            match page.pop() {
                Some((last, _)) if page.len() + 1 == PAGE => start = last,
                _ => return Ok(()),
            }
            start.push(0);
        }
    }
}
