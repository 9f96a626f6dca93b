//! Creates, links and removes directory entries.
//!
//! Each entry is stored twice: by name for lookups, and by its cookie for listings. An inode that
//! loses its last link becomes an orphan, which keeps its rows until it is reaped.
//!
//! A quota limits the usage below a directory. Each inode is *charged* to a chain of quotas, those
//! of its ancestors. An orphan has no ancestors, so its row stores its chain.
//!
//! Changes are made in a transaction, [`Tx`]. Rows that are written through `tx.inner` are not
//! marked for the next checkpoint, and `tx.delta` collects changes to the volume's counters.

use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp};
use serde::{Deserialize, Serialize};

use super::checks::Checks;
use super::entry_name::EntryName;
use super::flags::flags_of;
use super::inodes::reap;
use super::limits::{FIRST_COOKIE, MAX_LINKS};
use super::quota::charge::{Limits, charge_move, charge_new, charge_orphan, quotas_in, quotas_of};
use super::quota::ledger::QuotaChain;
use super::quota::records::orphan_row;
use crate::database::{Database, Tx};
use crate::error::{MetadataError, Result};
use crate::ignored::classify::{classify_name, classify_remaining_names, is_ignored_name};
use crate::keys;
use crate::records::{DentryRecord, InodeRecord, OrderRecord, encode};

/// The initial attributes of a new inode.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewNode {
    /// File type.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// The creating process's umask. It is ignored if the directory has a default ACL, which is
    /// inherited instead. With `None`, `mode` is used unchanged.
    pub umask: Option<u32>,
    /// Owner's user ID.
    pub uid: u32,
    /// Group ID. If the parent is setgid, [`Entries::create`] uses the parent's group instead and
    /// makes a new directory setgid too.
    pub gid: u32,
    /// Device number of a device node.
    pub rdev: u32,
    /// Target of a symlink, otherwise empty.
    pub target: Vec<u8>,
    /// Initial value of all four timestamps.
    pub now: Timestamp,
}

/// A newly created inode.
#[derive(Debug, Clone)]
pub struct Created {
    /// The new inode number.
    pub ino: Ino,
    /// The new inode's record.
    pub inode: InodeRecord,
    /// The updated record of the parent directory, or `None` for an unnamed inode.
    pub directory: Option<InodeRecord>,
}

/// An inode that lost a link through unlink or rename.
#[derive(Debug, Clone)]
pub struct Removed {
    /// The inode number.
    pub ino: Ino,
    /// The updated record. With `nlink == 0` the inode is an orphan until `InodeEditor::reap`.
    pub inode: InodeRecord,
}

/// A directory is linked by its name and by `.`. Each subdirectory adds its `..`.
pub(super) const EMPTY_DIRECTORY_LINKS: u32 = 2;
pub(super) const SETGID: u32 = 0o2000;
/// The bits of a mode that an inode stores: all but the file type.
const MODE_BITS: u32 = 0o7777;

/// Builds the record of an inode with the attributes of `node`.
pub(crate) fn new_inode(node: &NewNode) -> InodeRecord {
    let is_directory = node.kind == FileKind::Directory;
    InodeRecord {
        kind: node.kind,
        mode: node.mode & MODE_BITS,
        uid: node.uid,
        gid: node.gid,
        rdev: node.rdev,
        nlink: if is_directory { EMPTY_DIRECTORY_LINKS } else { 1 },
        size: node.target.len() as u64,
        atime: node.now,
        mtime: node.now,
        ctime: node.now,
        btime: node.now,
        content: None,
        profile: String::new(),
        target: node.target.clone(),
        parent: Ino::ROOT,
        has_xattrs: false,
        policy: String::new(),
        entries: 0,
        next_cookie: if is_directory { FIRST_COOKIE } else { 0 },
        version: 0,
        holes: 0,
        former: None,
        is_ignored: false,
    }
}

/// Builds a new inode with the group and ACL that it inherits from its directory.
pub(super) fn inherit(
    tx: &mut Tx<'_>,
    parent: Ino,
    directory: &InodeRecord,
    ino: Ino,
    node: &NewNode,
) -> Result<InodeRecord> {
    flags_of(tx, parent, directory)?.permit_addition()?;
    let mut inode = new_inode(node);
    inode.parent = parent;
    if directory.mode & SETGID != 0 {
        inode.gid = directory.gid;
        if node.kind == FileKind::Directory {
            inode.mode |= SETGID;
        }
    }

    if node.kind != FileKind::Symlink
        && let Some(umask) = node.umask
    {
        super::acl::inherit(tx, parent, directory, ino, &mut inode, umask)?;
    }
    Ok(inode)
}

pub(crate) fn dentry_key(parent: Ino, name: &Name) -> Vec<u8> {
    keys::under(keys::DENTRY, parent, name.as_bytes())
}

pub(super) fn order_key(parent: Ino, cookie: u64) -> Vec<u8> {
    keys::under(keys::ORDER, parent, &cookie.to_be_bytes())
}

/// Appends an entry to a directory and updates `directory`. The caller must store that record.
pub(super) fn add_entry(
    tx: &mut Tx<'_>,
    parent: Ino,
    directory: &mut InodeRecord,
    name: &Name,
    ino: Ino,
    kind: FileKind,
    now: Timestamp,
) {
    let cookie = directory.next_cookie.max(FIRST_COOKIE);
    directory.next_cookie = cookie + 1;
    add_entry_at(tx, parent, directory, name, DentryRecord { ino, kind, cookie }, now);
}

/// Like [`add_entry`], but reuses the cookie of an earlier entry.
pub(super) fn add_entry_at(
    tx: &mut Tx<'_>,
    parent: Ino,
    directory: &mut InodeRecord,
    name: &Name,
    entry: DentryRecord,
    now: Timestamp,
) {
    let DentryRecord { ino, kind, cookie } = entry;
    directory.entries += 1;
    directory.size += name.as_bytes().len() as u64;
    directory.nlink += u32::from(kind == FileKind::Directory);
    directory.mtime = now;
    directory.ctime = now;
    tx.put(dentry_key(parent, name), &entry);
    let order = OrderRecord { name: name.clone(), ino, kind };
    tx.inner.put(&order_key(parent, cookie), &encode(&order));
}

/// Removes an entry from a directory and updates `directory`. The caller must store that record.
pub(crate) fn remove_entry(
    tx: &mut Tx<'_>,
    parent: Ino,
    directory: &mut InodeRecord,
    name: &Name,
    dentry: &DentryRecord,
    now: Timestamp,
) {
    directory.entries = directory.entries.saturating_sub(1);
    directory.size = directory.size.saturating_sub(name.as_bytes().len() as u64);
    if dentry.kind == FileKind::Directory && directory.nlink > EMPTY_DIRECTORY_LINKS {
        directory.nlink -= 1;
    }
    directory.mtime = now;
    directory.ctime = now;
    tx.remove(dentry_key(parent, name));
    tx.inner.delete(&order_key(parent, dentry.cookie));
}

/// Adjusts by `change` the number of links to `ino` in `parent`, and returns the new count. Only
/// hard-linked inodes have these rows.
pub(super) fn count_link(tx: &mut Tx<'_>, ino: Ino, parent: Ino, change: i32) -> Result<u32> {
    let key = keys::under(keys::PARENT, ino, &parent.0.to_be_bytes());
    let count = tx.get::<u32>(&key)?.unwrap_or(0).saturating_add_signed(change);
    if count == 0 {
        tx.inner.delete(&key);
    } else {
        tx.inner.put(&key, &encode(&count));
    }
    Ok(count)
}

/// Removes one link from `ino`. Removing the last link makes it an orphan.
pub(crate) fn unlink_inode(
    tx: &mut Tx<'_>,
    ino: Ino,
    parent: Ino,
    now: Timestamp,
) -> Result<Removed> {
    let mut inode = tx.inode(ino)?;
    flags_of(tx, ino, &inode)?.permit_change()?;
    let before = inode.clone();
    inode.ctime = now;
    if inode.kind == FileKind::Directory || inode.nlink <= 1 {
        inode.nlink = 0;
        charge_orphan(tx, ino, &before)?;
    } else {
        remove_hard_link(tx, ino, &mut inode, parent)?;
    }

    if inode.parent != before.parent && tx.db.has_quotas() {
        // The links can be under different quotas if they predate those quotas.
        let chain = quotas_in(tx, inode.parent)?;
        charge_move(tx, ino, &before, chain, Limits::Ignore)?;
    }
    tx.put_inode(ino, &inode);
    Ok(Removed { ino, inode })
}

/// Removes one of an inode's several links, which is in `parent`. The caller stores `inode`.
fn remove_hard_link(tx: &mut Tx<'_>, ino: Ino, inode: &mut InodeRecord, parent: Ino) -> Result<()> {
    inode.nlink -= 1;
    let links_in_parent = count_link(tx, ino, parent, -1)?;

    // The recorded parent must be a directory that still has a link. An inode with a single link
    // has no per-parent link counts, so the last of those rows is deleted.
    let first_parent = tx.first_key_with_prefix(&keys::number(keys::PARENT, ino.0))?;
    if let Some(key) = first_parent
        && (links_in_parent == 0 || inode.nlink == 1)
    {
        inode.parent = keys::second_number_in(&key).map_or(inode.parent, Ino);
        if inode.nlink == 1 {
            tx.inner.delete(&key);
        }
    }
    Ok(())
}

component! {
    /// Creates and removes directory entries.
    pub struct Entries(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
        checks: Checks = Checks::All,
    }
}

impl Entries {
    /// Returns an editor whose changes must pass only the given `checks`.
    #[must_use]
    pub fn with_checks(&self, checks: Checks) -> Self {
        Self { db: Arc::clone(&self.db), checks }
    }

    /// Creates an inode, and links it into `parent` as `name`.
    pub fn create(&self, parent: Ino, name: &Name, node: &NewNode) -> Result<Created> {
        self.create_as(self.db.next_ino()?, parent, name, node)
    }

    /// Like [`Self::create`], with a number from [`Database::next_ino`].
    pub fn create_as(&self, ino: Ino, parent: Ino, name: &Name, node: &NewNode) -> Result<Created> {
        let is_directory = node.kind == FileKind::Directory;
        let rules = self.db.ignore_rules().read();
        let created = self.db.run_with(self.checks, |tx| {
            let mut directory = directory_without(tx, parent, name)?;
            if is_directory && directory.nlink >= MAX_LINKS {
                return Err(MetadataError::TooManyLinks(parent));
            }

            let mut inode = inherit(tx, parent, &directory, ino, node)?;
            inode.is_ignored =
                is_ignored_name(tx, &rules, &directory, EntryName { parent, name }, node.kind)?;
            add_entry(tx, parent, &mut directory, name, ino, node.kind, node.now);
            charge_new(tx, parent, &inode)?;
            tx.put_inode(parent, &directory);
            tx.put_inode(ino, &inode);
            tx.delta.inode(None, Some(&inode));
            Ok(Created { ino, inode, directory: Some(directory) })
        })?;

        if is_directory && !created.inode.is_ignored {
            rules.note_directory(ino, parent, name);
        }
        Ok(created)
    }

    /// Creates an unnamed inode (`O_TMPFILE`). Until it is linked, it is an orphan and is not
    /// charged to any quota.
    #[cfg(test)]
    pub(crate) fn create_orphan(&self, node: &NewNode) -> Result<Created> {
        let ino = self.db.next_ino()?;
        self.db.run_with(self.checks, |tx| {
            let inode = InodeRecord { nlink: 0, ..new_inode(node) };
            tx.inner.put(&keys::number(keys::ORPHAN, ino.0), &orphan_row(&[]));
            tx.put_inode(ino, &inode);
            tx.delta.inode(None, Some(&inode));
            Ok(Created { ino, inode, directory: None })
        })
    }

    /// Creates a hard link to an inode, and returns the inode's updated record.
    pub fn link(&self, ino: Ino, parent: Ino, name: &Name, now: Timestamp) -> Result<InodeRecord> {
        self.link_under(ino, EntryName { parent, name }, now, &[])
    }

    /// Like [`Self::link`]. If the name protects an ignored file, its content gets `policies`.
    pub fn link_under(
        &self,
        ino: Ino,
        entry: EntryName<'_>,
        now: Timestamp,
        policies: &[u32],
    ) -> Result<InodeRecord> {
        let EntryName { parent, name } = entry;
        let rules = self.db.ignore_rules().read();
        self.db.run_with(self.checks, |tx| {
            let mut inode = tx.inode(ino)?;
            if inode.kind == FileKind::Directory {
                return Err(MetadataError::NotPermitted("cannot hard-link a directory"));
            }

            let mut directory = directory_without(tx, parent, name)?;
            flags_of(tx, parent, &directory)?.permit_addition()?;
            flags_of(tx, ino, &inode)?.permit_change()?;
            if inode.nlink >= MAX_LINKS {
                return Err(MetadataError::TooManyLinks(ino));
            }

            if tx.db.has_quotas() {
                let chain = quotas_in(tx, parent)?;
                if inode.nlink == 0 {
                    charge_move(tx, ino, &inode, chain, Limits::Enforce)?;
                } else if chain != quotas_of(tx, ino, &inode)? {
                    return Err(MetadataError::CrossesQuota(ino));
                }
            }

            if inode.nlink == 0 {
                tx.inner.delete(&keys::number(keys::ORPHAN, ino.0));
                inode.parent = parent;
            } else {
                // Links are counted per parent only from the second one on, so count the first too.
                if inode.nlink == 1 {
                    count_link(tx, ino, inode.parent, 1)?;
                }
                count_link(tx, ino, parent, 1)?;
            }

            inode.nlink += 1;
            inode.ctime = now;
            add_entry(tx, parent, &mut directory, name, ino, inode.kind, now);
            tx.put_inode(parent, &directory);
            tx.put_inode(ino, &inode);

            // A further name cannot end the protection of a file.
            if inode.is_ignored || inode.nlink == 1 {
                classify_name(tx, &rules, entry, ino, policies)?;
            }
            tx.inode(ino)
        })
    }

    /// Removes a directory entry that does not refer to a directory. Immutable and append-only
    /// flags do not prevent this, so that a recovery can drop a lost file.
    pub fn unlink(&self, parent: Ino, name: &Name, now: Timestamp) -> Result<Removed> {
        let entries = self.with_checks(Checks::IgnoreFlags);
        let (removed, _) = entries.unlink_unused(parent, name, now, &mut |_| false)?;
        Ok(removed)
    }

    /// Like [`Self::unlink`], but respects the immutable and append-only flags. It also reaps the
    /// inode if this was its last link, the volume has no quotas, and `is_unused` returns true. The
    /// returned flag indicates whether the inode was reaped.
    ///
    /// The result of `is_unused` must stay valid until this returns. It may be called again after
    /// a conflict.
    pub fn unlink_unused(
        &self,
        parent: Ino,
        name: &Name,
        now: Timestamp,
        is_unused: &mut dyn FnMut(Ino) -> bool,
    ) -> Result<(Removed, bool)> {
        let rules = self.db.ignore_rules().read();
        self.db.run_with(self.checks, |tx| {
            let mut directory = tx.directory(parent)?;
            let dentry: DentryRecord =
                tx.get(&dentry_key(parent, name))?.ok_or(MetadataError::NotFound)?;
            flags_of(tx, parent, &directory)?.permit_change()?;
            if dentry.kind == FileKind::Directory {
                return Err(MetadataError::IsADirectory(dentry.ino));
            }

            remove_entry(tx, parent, &mut directory, name, &dentry, now);
            tx.put_inode(parent, &directory);
            let removed = unlink_inode(tx, dentry.ino, parent, now)?;
            if removed.inode.nlink > 0
                && !is_ignored_name(
                    tx,
                    &rules,
                    &directory,
                    EntryName { parent, name },
                    dentry.kind,
                )?
            {
                classify_remaining_names(tx, &rules, removed.ino, &removed.inode)?;
            }
            // With quotas, unlinking and reaping must be charged in separate transactions.
            let reaped = removed.inode.nlink == 0 && !tx.db.has_quotas() && is_unused(removed.ino);
            if reaped {
                reap(tx, removed.ino, &removed.inode)?;
            }
            Ok((removed, reaped))
        })
    }

    /// Removes an empty directory.
    pub fn rmdir(&self, parent: Ino, name: &Name, now: Timestamp) -> Result<Removed> {
        self.db.run_with(self.checks, |tx| {
            let mut directory = tx.directory(parent)?;
            let dentry: DentryRecord =
                tx.get(&dentry_key(parent, name))?.ok_or(MetadataError::NotFound)?;
            flags_of(tx, parent, &directory)?.permit_change()?;
            let inode = tx.directory(dentry.ino)?;
            flags_of(tx, dentry.ino, &inode)?.permit_change()?;
            if inode.entries > 0 {
                return Err(MetadataError::NotEmpty(dentry.ino));
            }

            remove_entry(tx, parent, &mut directory, name, &dentry, now);
            tx.put_inode(parent, &directory);
            unlink_inode(tx, dentry.ino, parent, now)
        })
    }

    /// Creates an `O_TMPFILE` inode. It inherits group, ACL, policy and quotas from `parent`.
    pub fn create_unnamed(&self, parent: Ino, node: &NewNode) -> Result<Created, MetadataError> {
        self.create_unnamed_as(self.db.next_ino()?, parent, node)
    }

    /// [`Self::create_unnamed`] with an inode number that the caller has allocated.
    pub fn create_unnamed_as(&self, ino: Ino, parent: Ino, node: &NewNode) -> Result<Created> {
        self.db.run_with(self.checks, |tx| {
            let directory = tx.directory(parent)?;
            let mut inode = inherit(tx, parent, &directory, ino, node)?;
            inode.nlink = 0;
            inode.is_ignored = directory.is_ignored;
            charge_new(tx, parent, &inode)?;
            let chain =
                if self.db.has_quotas() { quotas_in(tx, parent)? } else { QuotaChain::default() };
            tx.inner.put(&keys::number(keys::ORPHAN, ino.0), &orphan_row(&chain));
            tx.put_inode(ino, &inode);
            tx.delta.inode(None, Some(&inode));
            Ok(Created { ino, inode, directory: None })
        })
    }

    /// Charges an orphan to the quotas of its last directory.
    pub fn charge_orphan(&self, ino: Ino) -> Result<(), MetadataError> {
        self.move_orphan_charge(ino, quotas_of_last_parent)
    }

    /// Releases an orphan from all quotas.
    pub fn release_orphan_charge(&self, ino: Ino) -> Result<(), MetadataError> {
        self.move_orphan_charge(ino, |_, _| Ok(QuotaChain::default()))
    }

    /// Moves an orphan's charge to the quotas that `new_quotas` returns. Ignores other inodes.
    fn move_orphan_charge(
        &self,
        ino: Ino,
        new_quotas: impl Fn(&mut Tx<'_>, &InodeRecord) -> Result<QuotaChain>,
    ) -> Result<(), MetadataError> {
        if !self.db.has_quotas() {
            return Ok(());
        }

        self.db.run_with(self.checks, |tx| {
            let inode = match tx.inode(ino) {
                Ok(inode) if inode.nlink == 0 => inode,
                Ok(_) | Err(MetadataError::NotFound) => return Ok(()),
                Err(error) => return Err(error),
            };
            let key = keys::number(keys::ORPHAN, ino.0);
            // Read, so that a concurrent change of the charge conflicts with this one.
            tx.inner.get(&key)?;

            let chain = new_quotas(tx, &inode)?;
            tx.inner.put(&key, &orphan_row(&chain));
            charge_move(tx, ino, &inode, chain, Limits::Ignore)
        })
    }
}

/// Returns the quotas in the directory that last held an orphan, or those of the root if that
/// directory has been removed.
fn quotas_of_last_parent(tx: &mut Tx<'_>, orphan: &InodeRecord) -> Result<QuotaChain> {
    let directory = match tx.inode(orphan.parent) {
        Ok(parent) if parent.kind == FileKind::Directory && parent.nlink > 0 => orphan.parent,
        Ok(_) | Err(MetadataError::NotFound) => Ino::ROOT,
        Err(error) => return Err(error),
    };
    quotas_in(tx, directory)
}

/// Returns the record of the directory `parent`, after checking that `name` can be created in it.
pub(super) fn directory_without(tx: &Tx<'_>, parent: Ino, name: &Name) -> Result<InodeRecord> {
    let directory = tx.directory(parent)?;
    if directory.nlink == 0 {
        return Err(MetadataError::NotFound);
    }
    if tx.get::<DentryRecord>(&dentry_key(parent, name))?.is_some() {
        return Err(MetadataError::Exists);
    }
    Ok(directory)
}
