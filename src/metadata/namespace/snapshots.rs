//! Snapshots: point-in-time copies of the tree or a subtree. See `src/docs/design/history.md`.
//!
//! A snapshot consists of ordinary rows in its own range of inode numbers, so its files hold
//! content references like any other file. Snapshots are entries of the unlisted directory
//! [`Ino::SNAPSHOTS`]. A snapshot's number is its cookie in that directory (its position in a
//! listing), and is never reused.
//!
//! While a snapshot is being created or removed, its name starts with a dot. Such leftovers from a
//! crash are deleted before the next snapshot is created or removed.

use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::directory::Tree;
use super::entries::{NewNode, dentry_key, directory_without, new_inode, order_key, remove_entry};
use super::flags::flags_of;
use super::limits::{FIRST_COOKIE, MAX_LINKS};
use super::tree_copy::{
    CopyProgress, CopyRows, EntrySlot, InodeNumbering, Restoration, TreeCopier, TreeCounts,
};
use super::view::TreeView;
use crate::catalog::references::release_content;
use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{DentryRecord, InodeRecord, OrderRecord, damaged, decode, encode};
use crate::restore_points::deltas::DeltaRows;

/// The extended attribute on a snapshot's root that holds its [`SnapshotNote`].
const NOTE_XATTR: &[u8] = b"system.cairn.snapshot";
/// The newest format of [`SnapshotNote`].
const FORMAT: u32 = 1;
/// Rows deleted per transaction.
const PAGE: usize = 512;
/// Exclusive upper bound on snapshot numbers. Keeps inode numbers positive when they are read as
/// signed.
const MAX_SNAPSHOTS: u64 = 1 << 19;

/// The description of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotNote {
    format: u32,
    /// Creation time.
    pub created: Timestamp,
    /// Path of the source directory from the volume root, for display.
    pub path: String,
    /// Number of files, symlinks and special nodes.
    pub files: u64,
    /// Number of directories.
    pub directories: u64,
    /// Sum of file sizes.
    pub bytes: u64,
}

impl SnapshotNote {
    /// Parses a note from JSON.
    ///
    /// # Errors
    /// Fails with `TooNew` or `Damaged`.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        // The format is read first, because a newer note may have fields that are rejected here.
        #[derive(Deserialize)]
        struct FormatOnly {
            format: u32,
        }

        let undecodable = |error: serde_json::Error| damaged(NOTE_XATTR, error.to_string());
        let FormatOnly { format } = serde_json::from_slice(bytes).map_err(undecodable)?;
        if format > FORMAT {
            return Err(MetadataError::TooNew { found: format, supported: FORMAT });
        }
        serde_json::from_slice(bytes).map_err(undecodable)
    }
}

/// Returns the name that a snapshot has while it is being created or removed.
fn hidden_name(name: &Name) -> Result<Name> {
    let bytes = [&b"."[..], name.as_bytes()].concat();
    Name::new(bytes).map_err(|_| MetadataError::Invalid("the snapshot name is too long"))
}

fn is_hidden(name: &Name) -> bool {
    name.as_bytes().starts_with(b".")
}

/// Renames an entry of the snapshots directory, keeping its cookie.
fn rename_snapshot(tx: &mut Tx<'_>, from: &Name, to: &Name, now: Timestamp) -> Result<()> {
    let folder = Ino::SNAPSHOTS;
    let mut directory = tx.directory(folder)?;
    let dentry: DentryRecord = tx.get(&dentry_key(folder, from))?.ok_or(MetadataError::NotFound)?;
    let old_len = from.as_bytes().len() as u64;
    let new_len = to.as_bytes().len() as u64;
    directory.size = (directory.size + new_len).saturating_sub(old_len);
    directory.mtime = now;
    directory.ctime = now;

    tx.remove(dentry_key(folder, from));
    tx.put(dentry_key(folder, to), &dentry);
    let order = OrderRecord { name: to.clone(), ino: dentry.ino, kind: dentry.kind };
    tx.inner.put(&order_key(folder, dentry.cookie), &encode(&order));
    tx.put_inode(folder, &directory);
    Ok(())
}

/// Deletes one row of a snapshot, and releases the content if the row is an inode.
fn delete_row(tx: &mut Tx<'_>, key: &[u8], value: &[u8], now: Timestamp) -> Result<()> {
    // A damaged inode row leaks its content reference, which `check` recounts.
    if key.first() == Some(&keys::INODE)
        && let Ok(InodeRecord { content: Some(root), .. }) = decode(key, value)
    {
        release_content(tx, &root, now.seconds)?;
    }

    if keys::is_checkpointed(key) {
        tx.remove(key.to_vec());
    } else {
        tx.inner.delete(key);
    }
    Ok(())
}

component! {
    /// Copies trees into snapshots and out of them.
    pub struct SnapshotTrees(
        db: &Arc<Database>,
        tree: &Arc<Tree>,
        deltas: &Arc<DeltaRows>,
    ) {
        /// Serializes the creation and removal of snapshots.
        change_lock: Mutex<()> = Mutex::default(),
        db: Arc<Database> = Arc::clone(db),
        tree: Arc<Tree> = Arc::clone(tree),
        deltas: Arc<DeltaRows> = Arc::clone(deltas),
    }
}

impl SnapshotTrees {
    /// Returns a guard that blocks the creation and removal of snapshots.
    pub fn lock(&self) -> MutexGuard<'_, ()> {
        self.change_lock.lock()
    }

    /// Returns the name, root inode and note of every snapshot, oldest first.
    pub fn snapshots(&self) -> Result<Vec<(Name, Ino, SnapshotNote)>> {
        let mut snapshots = Vec::new();
        for (name, dentry) in self.entries()? {
            if is_hidden(&name) {
                continue;
            }
            let key = keys::under(keys::XATTR, dentry.ino, NOTE_XATTR);
            let value = self.db.engine().get(&key)?.unwrap_or_default();
            snapshots.push((name, dentry.ino, SnapshotNote::decode(&value)?));
        }

        Ok(snapshots)
    }

    /// Returns all entries of the snapshots directory, including the hidden ones.
    fn entries(&self) -> Result<Vec<(Name, DentryRecord)>> {
        let after = 0;
        Ok(self.tree.read_directory(Ino::SNAPSHOTS, after, MAX_LINKS as usize)?.entries)
    }

    /// Creates a snapshot of the directory `top` and everything below it, as they are in `view`.
    /// `path` is only for display.
    ///
    /// The caller must prevent garbage collection of the content that `view` refers to until this
    /// returns.
    pub fn create_snapshot_of(
        &self,
        view: &TreeView<'_>,
        name: &Name,
        top: Ino,
        path: &str,
        now: Timestamp,
        progress: CopyProgress<'_>,
    ) -> Result<SnapshotNote> {
        if is_hidden(name) {
            return Err(MetadataError::Invalid("a snapshot name cannot start with a dot"));
        }

        let _change_lock = self.lock();
        self.clear_unfinished()?;
        if self.tree.lookup(Ino::SNAPSHOTS, name).is_ok() {
            return Err(MetadataError::Exists);
        }
        if self.tree.inode(top)?.kind != FileKind::Directory {
            return Err(MetadataError::NotADirectory(top));
        }

        let hidden = hidden_name(name)?;
        let number = self.reserve_snapshot(now)?;
        let numbering = InodeNumbering::Snapshot(number);
        let copier = TreeCopier::new(self.copy_rows(), view, numbering, now, progress);
        let slot = EntrySlot { parent: Ino::SNAPSHOTS, name: hidden.clone(), cookie: number };
        let result = copier.copy(top, slot).and_then(|copied| {
            let TreeCounts { files, directories, bytes } = copied.counts;
            let path = path.to_owned();
            let note =
                SnapshotNote { format: FORMAT, created: now, path, files, directories, bytes };
            self.publish(copied.top, &hidden, name, &note)?;
            Ok(note)
        });

        if result.is_err()
            && let Err(error) = self.clear_unfinished()
        {
            tracing::warn!(
                %error,
                "cannot clean up a failed snapshot; retrying before the next one is created"
            );
        }

        result
    }

    /// Attaches the note to a completely copied snapshot, and gives it its visible name.
    fn publish(&self, top: Ino, hidden: &Name, name: &Name, note: &SnapshotNote) -> Result<()> {
        let json =
            serde_json::to_vec(note).map_err(|error| MetadataError::Storage(error.to_string()))?;
        self.db.run(|tx| {
            let inode = tx.inode(top)?;
            let key = keys::under(keys::XATTR, top, NOTE_XATTR);
            tx.inner.put(&key, &json);
            tx.marked.push(key);
            tx.put_inode(top, &InodeRecord { has_xattrs: true, ..inode });
            rename_snapshot(tx, hidden, name, note.created)
        })
    }

    /// Removes a snapshot. Content that nothing else refers to can then be garbage-collected.
    pub fn remove_snapshot(&self, name: &Name, now: Timestamp) -> Result<()> {
        let _change_lock = self.lock();
        self.clear_unfinished()?;
        if is_hidden(name) || !self.tree.has_snapshots()? {
            return Err(MetadataError::NotFound);
        }
        let hidden = hidden_name(name)?;
        self.db.run(|tx| rename_snapshot(tx, name, &hidden, now))?;
        self.clear_unfinished()
    }

    /// Copies `top` and everything below it from `view` into the live tree, under an unused name.
    /// The content that `top` refers to must be retained until this returns. An error may leave a
    /// partial copy.
    #[expect(clippy::too_many_arguments, reason = "a source, a destination and three options")]
    pub fn copy_from(
        &self,
        view: &TreeView<'_>,
        top: Ino,
        parent: Ino,
        name: &Name,
        restoration: &mut Restoration,
        now: Timestamp,
        progress: CopyProgress<'_>,
    ) -> Result<(Ino, TreeCounts)> {
        let cookie = self.reserve_entry(parent, name, now)?;

        let numbering = InodeNumbering::Live { below: parent, restoration };
        let slot = EntrySlot { parent, name: name.clone(), cookie };
        let copied =
            TreeCopier::new(self.copy_rows(), view, numbering, now, progress).copy(top, slot)?;
        Ok((copied.top, copied.counts))
    }

    /// Checks that `name` can be added to the live directory `parent`, and allocates its cookie.
    fn reserve_entry(&self, parent: Ino, name: &Name, now: Timestamp) -> Result<u64> {
        self.db.run(|tx| {
            let mut directory = directory_without(tx, parent, name)?;
            flags_of(tx, parent, &directory)?.permit_addition()?;
            let cookie = directory.next_cookie.max(FIRST_COOKIE);
            directory.next_cookie = cookie + 1;
            directory.mtime = now;
            directory.ctime = now;
            tx.put_inode(parent, &directory);
            Ok(cookie)
        })
    }

    fn copy_rows(&self) -> CopyRows<'_> {
        CopyRows { db: &self.db, tree: &self.tree, deltas: &self.deltas }
    }

    /// Allocates the next snapshot number, creating the snapshots directory on first use.
    fn reserve_snapshot(&self, now: Timestamp) -> Result<u64> {
        self.db.run(|tx| {
            let key = keys::inode(Ino::SNAPSHOTS);
            let existing: Option<InodeRecord> = tx.get(&key)?;
            let root = tx.inode(Ino::ROOT)?;
            let mut directory = existing.unwrap_or_else(|| {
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

    /// Deletes incomplete snapshots left by a crash. Does nothing while a snapshot is being created
    /// or removed.
    pub fn finish_snapshots(&self) -> Result<()> {
        let Some(_change_lock) = self.change_lock.try_lock() else { return Ok(()) };
        self.clear_unfinished()
    }

    /// Deletes partially created and partially removed snapshots.
    pub(crate) fn clear_unfinished(&self) -> Result<()> {
        debug_assert!(self.change_lock.is_locked(), "a snapshot in progress could be deleted");
        if !self.tree.has_snapshots()? {
            return Ok(());
        }

        let now = self.tree.inode(Ino::SNAPSHOTS)?.ctime;
        for (name, dentry) in self.entries()? {
            if !is_hidden(&name) {
                continue;
            }

            // Delete inodes last, so that each content reference lasts as long as its inode.
            for table in [keys::ORDER, keys::PARENT, keys::DENTRY, keys::XATTR, keys::INODE] {
                self.clear_rows(table, dentry.cookie, now)?;
            }
            self.db.run(|tx| {
                let mut directory = tx.directory(Ino::SNAPSHOTS)?;
                remove_entry(tx, Ino::SNAPSHOTS, &mut directory, &name, &dentry, now);
                tx.put_inode(Ino::SNAPSHOTS, &directory);
                Ok(())
            })?;
        }

        Ok(())
    }

    /// Deletes a snapshot's rows from one table.
    fn clear_rows(&self, table: u8, snapshot: u64, now: Timestamp) -> Result<()> {
        let first_key = |snapshot| keys::number(table, Ino(0).in_snapshot(snapshot).0);
        let mut start = first_key(snapshot);
        let end = first_key(snapshot + 1);
        loop {
            let page = self.db.snapshot()?.page(&start, &end, PAGE)?;
            self.db.run(|tx| {
                page.iter().try_for_each(|(key, value)| delete_row(tx, key, value, now))
            })?;

            match page.last() {
                Some((last, _)) if page.len() == PAGE => start = keys::successor(last),
                _ => return Ok(()),
            }
        }
    }
}
