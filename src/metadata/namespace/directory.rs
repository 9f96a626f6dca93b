//! Reads inodes, lists directories and resolves inodes to paths.
//!
//! A directory is listed in the order of its entries' cookies, which rise with each new entry and
//! stay fixed while the entry exists. A listing can therefore resume after any entry, even if the
//! directory has changed.
//!
//! Users browse restore points under a hidden folder. Their inodes have numbers in a reserved
//! range, and [`Views`] supplies their rows.

use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, FileKind, Ino, Name};

use super::entries::{dentry_key, order_key};
use super::flags::{InodeFlags, flags_key};
use super::limits::{MAX_DEPTH, SNAPSHOTS_FOLDER};
use super::origin::{ATTRIBUTE, Origin};
use super::xattrs::is_internal;
use crate::database::Database;
use crate::engine::scan::{Scan, continue_if};
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::ignored::filter::is_ignored_in;
use crate::keys;
use crate::records::{DentryRecord, InodeRecord, OrderRecord, damaged, decode};
use crate::restore_points::browse::Views;
use crate::restore_points::browsing::RESTORE_POINTS_FOLDER;

/// Directory entries read per page.
const ENTRIES_PER_PAGE: usize = 1024;

/// Callback for a tree walk. Receives the parent directory, the name and its entry.
pub type NameVisit<'v> = dyn FnMut(Ino, &Name, &DentryRecord) -> Result<ControlFlow<()>> + 'v;

/// One page of a directory in cookie order.
#[derive(Debug, Clone, Default)]
pub struct DirectoryPage {
    /// Entries whose cookies are greater than the requested one.
    pub entries: Vec<(Name, DentryRecord)>,
    /// Whether this is the last page.
    pub last: bool,
}

/// Like [`Tree::read_directory`], but reads from the given snapshot.
pub(super) fn page(
    reader: &dyn Reader,
    ino: Ino,
    after: u64,
    limit: usize,
) -> Result<DirectoryPage> {
    let start = order_key(ino, after.saturating_add(1));
    let end = keys::end_of(&keys::number(keys::ORDER, ino.0));
    let mut page = DirectoryPage { entries: Vec::new(), last: true };
    reader.try_scan::<MetadataError>(&start, &end, |key, value| {
        // A row beyond the limit is read only to learn that another page follows.
        page.last = page.entries.len() < limit;
        if page.last {
            let cookie = keys::second_number_in(key);
            let cookie = cookie.ok_or_else(|| damaged(key, "the key is too short"))?;
            let row: OrderRecord = decode(key, value)?;
            page.entries.push((row.name, DentryRecord { ino: row.ino, kind: row.kind, cookie }));
        }
        Ok(continue_if(page.last))
    })?;

    Ok(page)
}

/// Like [`page`], but skips the ignored entries.
fn page_without_ignored(
    reader: &dyn Reader,
    ino: Ino,
    mut after: u64,
    limit: usize,
) -> Result<DirectoryPage> {
    let mut shown = DirectoryPage::default();
    while !shown.last && shown.entries.len() < limit {
        let next = page(reader, ino, after, limit - shown.entries.len())?;
        shown.last = next.last;
        for (name, dentry) in next.entries {
            after = dentry.cookie;
            if !is_ignored_in(reader, dentry.ino)? {
                shown.entries.push((name, dentry));
            }
        }
    }
    Ok(shown)
}

/// Scans the directory `parent` for a name of `child`. Each other entry costs one unit of `budget`,
/// and the scan stops once that is spent.
fn find_name(
    reader: &dyn Reader,
    parent: Ino,
    child: Ino,
    budget: &mut u64,
) -> Result<Option<Vec<u8>>> {
    let prefix = keys::number(keys::DENTRY, parent.0);
    let mut name = None;
    reader.scan(&prefix, &keys::end_of(&prefix), &mut |key, value| {
        if decode::<DentryRecord>(key, value).is_ok_and(|dentry| dentry.ino == child) {
            name = keys::rest_of(key).map(<[u8]>::to_vec);
            return ControlFlow::Break(());
        }
        let has_budget = *budget > 0;
        *budget = budget.saturating_sub(1);
        continue_if(has_budget)
    })?;
    Ok(name)
}

component! {
    /// Reads the current inodes, entries and extended attributes. It changes nothing.
    pub struct Tree(db: &Arc<Database>, views: &Arc<Views>) {
        db: Arc<Database> = Arc::clone(db),
        views: Arc<Views> = Arc::clone(views),
    }
}

impl Tree {
    /// Returns up to `limit` entries whose cookies are greater than `after`, in cookie order.
    ///
    /// An entry that exists throughout a listing is returned exactly once, regardless of other
    /// changes between pages (POSIX readdir). A missing inode or a non-directory yields an empty
    /// page.
    pub fn read_directory(&self, ino: Ino, after: u64, limit: usize) -> Result<DirectoryPage> {
        if ino.is_in_restore_points() {
            return self.views.read_browsed_directory(ino, after, limit);
        }
        let rows = self.db.snapshot()?;
        if self.db.hides_ignored() {
            return page_without_ignored(rows.as_ref(), ino, after, limit);
        }
        page(rows.as_ref(), ino, after, limit)
    }

    /// Returns each directory that links to the inode, without duplicates.
    pub fn parents(&self, ino: Ino) -> Result<Vec<Ino>> {
        let inode = self.inode(ino)?;
        if inode.kind == FileKind::Directory || inode.nlink <= 1 || ino.is_in_restore_points() {
            return Ok(vec![inode.parent]);
        }

        let prefix = keys::number(keys::PARENT, ino.0);
        let mut parents = vec![];
        self.db.snapshot()?.each(&prefix, |key, _| {
            parents.extend(keys::second_number_in(key).map(Ino));
        })?;
        Ok(parents)
    }

    /// Returns a path from the root to the inode, for use in messages, or `None` for an orphan.
    /// Scans every ancestor directory.
    pub fn path_of(&self, ino: Ino) -> Result<Option<Vec<u8>>> {
        self.path_within(ino, u64::MAX)
    }

    /// Like [`Self::path_of`], but also returns `None` if more than `budget` entries would have
    /// to be scanned. For callers that cannot wait for a large directory.
    pub fn path_within(&self, ino: Ino, mut budget: u64) -> Result<Option<Vec<u8>>> {
        if ino.is_in_restore_points() {
            return Ok(None);
        }

        let snapshot = self.db.snapshot()?;
        let mut current = ino;
        let mut parts = Vec::new();
        while current != Ino::ROOT {
            if parts.len() == MAX_DEPTH {
                return Err(damaged(&keys::inode(ino), "its parents form a cycle"));
            }
            // The root has no entry for the snapshots folder, so its name cannot be looked up.
            if current == Ino::SNAPSHOTS {
                parts.push(SNAPSHOTS_FOLDER.to_vec());
                break;
            }

            let inode = self.inode(current)?;
            if inode.nlink == 0 {
                return Ok(None);
            }

            let Some(name) = find_name(snapshot.as_ref(), inode.parent, current, &mut budget)?
            else {
                return Ok(None);
            };
            parts.push(name);
            current = inode.parent;
        }

        let mut path = Vec::new();
        for part in parts.iter().rev() {
            path.push(b'/');
            path.extend_from_slice(part);
        }
        Ok(Some(if path.is_empty() { b"/".to_vec() } else { path }))
    }

    /// Visits every protected file with content at or below `top`, passing its inode number and the root CID
    /// of its content. Returns false if `visit` stopped the walk.
    ///
    /// Holds only the pending directories and one page of entries in memory.
    pub fn each_file(
        &self,
        top: Ino,
        visit: &mut dyn FnMut(Ino, &Cid) -> ControlFlow<()>,
    ) -> Result<bool> {
        match self.inode_if_exists(top)? {
            Some(record) if record.kind == FileKind::Directory => {}
            Some(InodeRecord { content: Some(root), is_ignored: false, .. }) => {
                return Ok(visit(top, &root).is_continue());
            }
            _ => return Ok(true),
        }

        self.each_name(top, &mut |_, _, dentry| {
            if dentry.kind == FileKind::Directory {
                return Ok(ControlFlow::Continue(()));
            }
            match self.inode_if_exists(dentry.ino)?.and_then(|inode| inode.protected_content()) {
                Some(root) => Ok(visit(dentry.ino, &root)),
                None => Ok(ControlFlow::Continue(())),
            }
        })
    }

    /// Visits every entry below the directory `top`, with its parent. Returns false if `visit`
    /// stopped the walk. Uses as much memory as [`Self::each_file`].
    pub fn each_name(&self, top: Ino, visit: &mut NameVisit<'_>) -> Result<bool> {
        let mut stack = vec![top];
        while let Some(directory) = stack.pop() {
            let mut after = 0;
            loop {
                let page = match self.read_directory(directory, after, ENTRIES_PER_PAGE) {
                    Err(MetadataError::NotFound) => break,
                    other => other?,
                };
                after = page.entries.last().map_or(after, |(_, dentry)| dentry.cookie);

                for (name, dentry) in &page.entries {
                    if dentry.kind == FileKind::Directory {
                        stack.push(dentry.ino);
                    }
                    if visit(directory, name, dentry)?.is_break() {
                        return Ok(false);
                    }
                }

                if page.last {
                    break;
                }
            }
        }

        Ok(true)
    }

    /// Returns a file's inode, unless it has no name.
    pub fn linked_inode(&self, ino: Ino) -> Result<Option<InodeRecord>> {
        Ok(self.inode_if_exists(ino)?.filter(|inode| inode.nlink > 0))
    }

    fn inode_if_exists(&self, ino: Ino) -> Result<Option<InodeRecord>> {
        match self.inode(ino) {
            Ok(inode) => Ok(Some(inode)),
            Err(MetadataError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the entry `name` of the directory `parent`, or fails with `NotFound`.
    pub fn lookup(&self, parent: Ino, name: &Name) -> Result<DentryRecord> {
        let key = dentry_key(parent, name);
        if let Some(value) = self.views.tree_row(&key)? {
            let dentry: DentryRecord = decode(&key, &value)?;
            if self.db.hides_ignored() && self.inode(dentry.ino)?.is_ignored {
                return Err(MetadataError::NotFound);
            }
            return Ok(dentry);
        }

        let ino = self.hidden_folder(parent, name)?.ok_or(MetadataError::NotFound)?;
        Ok(DentryRecord { ino, kind: FileKind::Directory, cookie: 0 })
    }

    /// Resolves the folders of the snapshots and of the restore points. The root has no entry for
    /// them, so that tools that copy a tree skip them.
    fn hidden_folder(&self, parent: Ino, name: &Name) -> Result<Option<Ino>> {
        if parent != Ino::ROOT {
            return Ok(None);
        }

        let name = name.as_bytes();
        if name == SNAPSHOTS_FOLDER && self.has_snapshots()? {
            return Ok(Some(Ino::SNAPSHOTS));
        }
        if name == RESTORE_POINTS_FOLDER && !self.db.restore_points().all.is_empty() {
            return Ok(Some(Ino::RESTORE_POINTS));
        }
        Ok(None)
    }

    /// Returns an inode's immutable and append-only flags.
    pub fn flags(&self, ino: Ino) -> Result<InodeFlags> {
        Ok(InodeFlags::from_letters(&self.views.tree_row(&flags_key(ino))?.unwrap_or_default()))
    }

    /// Fails with `NotPermitted` if immutable or append-only flags forbid removing or replacing
    /// `name`, or creating it if it does not exist.
    pub fn permit_entry_change(&self, parent: Ino, name: &Name) -> Result<()> {
        match self.lookup(parent, name) {
            Err(MetadataError::NotFound) => self.flags(parent)?.permit_addition(),
            entry => {
                self.flags(parent)?.permit_change()?;
                self.flags(entry?.ino)?.permit_change()
            }
        }
    }

    /// Returns the record of an inode, which may be an orphan.
    pub fn inode(&self, ino: Ino) -> Result<InodeRecord> {
        let key = keys::inode(ino);
        let value = self.views.tree_row(&key)?.ok_or(MetadataError::NotFound)?;
        decode(&key, &value)
    }

    /// Returns the inodes without any link, which are still open or were left by a crash.
    pub fn orphans(&self) -> Result<Vec<Ino>> {
        let mut orphans = Vec::new();
        self.db.snapshot()?.each(&[keys::ORPHAN], |key, _| {
            orphans.extend(keys::number_in(key).map(Ino));
        })?;
        Ok(orphans)
    }

    /// Returns the record of the CID with which an inode was imported, if it has one.
    pub fn origin(&self, ino: Ino, inode: &InodeRecord) -> Result<Option<Origin>> {
        let key = keys::under(keys::XATTR, ino, ATTRIBUTE);
        Origin::decode(&key, if inode.has_xattrs { self.views.tree_row(&key)? } else { None })
    }

    /// Returns whether a snapshot was ever created.
    pub fn has_snapshots(&self) -> Result<bool> {
        Ok(self.db.engine().get(&keys::inode(Ino::SNAPSHOTS))?.is_some())
    }

    /// Returns the value of an extended attribute. Fails with `NoAttribute` if it does not exist or
    /// is one of Cairn's internal ones.
    pub fn get_xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        if is_internal(name) {
            return Err(MetadataError::NoAttribute);
        }
        let key = keys::under(keys::XATTR, ino, name);
        self.views.tree_row(&key)?.ok_or(MetadataError::NoAttribute)
    }

    /// Returns the names of an inode's extended attributes, excluding Cairn's internal ones.
    pub fn list_xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        let prefix = keys::number(keys::XATTR, ino.0);
        let mut names = Vec::new();
        self.views.snapshot_with(ino)?.each(&prefix, |key, _| {
            let name = &key[prefix.len()..];
            if !is_internal(name) {
                names.push(name.to_vec());
            }
        })?;
        Ok(names)
    }
}
