//! Renames and exchanges directory entries.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::entries::{
    NewNode, Removed, SETGID, add_entry, add_entry_at, count_link, dentry_key, new_inode,
    remove_entry, unlink_inode,
};
use super::flags::flags_of;
use super::limits::{MAX_DEPTH, MAX_LINKS};
use super::quota::charge::{charge_move, charge_new, quotas_in};
use crate::metadata::catalog::fallbacks::keep_displaced;
use crate::metadata::catalog::policies::request_walk;
use crate::metadata::catalog::references::settled_content;
use crate::metadata::database::{Database, Tx};
use crate::metadata::error::{MetadataError, Result};
use crate::metadata::journal::chain_rows::inherit_chain;
use crate::metadata::keys;
use crate::metadata::records::{DentryRecord, InodeRecord, damaged};
use crate::types::macros::component;
use crate::types::{Cid, FileKind, Ino, Name, Timestamp};

/// The rename variants that `renameat2` flags select.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace the destination if it exists.
    Replace,
    /// Fail if the destination exists.
    NoReplace,
    /// Swap the two names.
    Exchange,
    /// Replace the destination, and leave a 0:0 device node at the old name. Overlay filesystems
    /// treat it as a deletion marker (renameat2(2), Documentation/filesystems/overlayfs.rst).
    Whiteout {
        /// Owner of the whiteout.
        uid: u32,
        /// Group of the whiteout.
        gid: u32,
    },
}

impl RenameMode {
    fn replaces(self) -> bool {
        matches!(self, Self::Replace | Self::Whiteout { .. })
    }
}

component! {
    /// Moves and exchanges directory entries.
    pub(crate) struct Renamer(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

impl Renamer {
    pub fn rename(
        &self,
        from: (Ino, &Name),
        to: (Ino, &Name),
        mode: RenameMode,
        now: Timestamp,
    ) -> Result<Option<Removed>> {
        self.rename_and_walk(from, to, mode, now, false)
    }

    /// Like [`Self::rename`]. If `walk` is true, also requests a policy walk, so that the
    /// moved inodes adopt the policy of their new location.
    pub fn rename_and_walk(
        &self,
        from: (Ino, &Name),
        to: (Ino, &Name),
        mode: RenameMode,
        now: Timestamp,
        walk: bool,
    ) -> Result<Option<Removed>> {
        let whiteout = match mode {
            RenameMode::Whiteout { uid, gid } => {
                Some((self.db.next_ino()?, whiteout(uid, gid, now)))
            }
            _ => None,
        };

        self.db.run(|tx| {
            let source: DentryRecord =
                tx.get(&dentry_key(from.0, from.1))?.ok_or(MetadataError::NotFound)?;
            let target: Option<DentryRecord> = tx.get(&dentry_key(to.0, to.1))?;
            let mut old = tx.directory(from.0)?;
            let mut new = if from.0 == to.0 { old.clone() } else { tx.directory(to.0)? };
            if new.nlink == 0 {
                return Err(MetadataError::NotFound);
            }

            match (&target, mode) {
                (Some(_), RenameMode::NoReplace) => return Err(MetadataError::Exists),
                (None, RenameMode::Exchange) => return Err(MetadataError::NotFound),
                // Both names refer to the same inode, so POSIX requires a no-op.
                (Some(existing), _) if existing.ino == source.ino => return Ok(None),
                _ => {}
            }

            flags_of(tx, from.0, &old)?.permit_change()?;
            match target {
                Some(_) => flags_of(tx, to.0, &new)?.permit_change()?,
                None => flags_of(tx, to.0, &new)?.permit_addition()?,
            }

            if from.0 != to.0 {
                let directory = |kind| kind == FileKind::Directory;
                if directory(source.kind) {
                    refuse_loop(tx, source.ino, to.0)?;
                }
                if mode == RenameMode::Exchange
                    && let Some(existing) = target.filter(|t| directory(t.kind))
                {
                    refuse_loop(tx, existing.ino, from.0)?;
                }
            }

            if let Some(existing) = target.filter(|_| mode.replaces()) {
                match (source.kind == FileKind::Directory, existing.kind == FileKind::Directory) {
                    (true, false) => return Err(MetadataError::NotADirectory(existing.ino)),
                    (false, true) => return Err(MetadataError::IsADirectory(existing.ino)),
                    (true, true) if tx.directory(existing.ino)?.entries > 0 => {
                        return Err(MetadataError::NotEmpty(existing.ino));
                    }
                    _ => {}
                }
            }

            let same = from.0 == to.0;
            if !same && tx.db.has_quotas() {
                charge_rename(tx, from.0, source.ino, to.0)?;
                if let (Some(existing), RenameMode::Exchange) = (&target, mode) {
                    charge_rename(tx, to.0, existing.ino, from.0)?;
                }
            }

            let more = |kind, replaced: Option<FileKind>| {
                kind == FileKind::Directory && replaced != Some(FileKind::Directory) && !same
            };
            if more(source.kind, target.map(|t| t.kind)) && new.nlink >= MAX_LINKS {
                return Err(MetadataError::TooManyLinks(to.0));
            }
            if mode == RenameMode::Exchange
                && target.is_some_and(|existing| more(existing.kind, Some(source.kind)))
                && old.nlink >= MAX_LINKS
            {
                return Err(MetadataError::TooManyLinks(from.0));
            }

            remove_entry(tx, from.0, &mut old, from.1, &source, now);
            if same {
                new = old.clone();
            }

            if let Some(existing) = &target {
                remove_entry(tx, to.0, &mut new, to.1, existing, now);
            }

            // A replaced name, or an inode that stays in its directory, keeps its cookie. A
            // concurrent readdir then sees each once, and a loop that renames the entries it reads
            // terminates.
            match target.map(|existing| existing.cookie).or(same.then_some(source.cookie)) {
                Some(cookie) => {
                    add_entry_at(tx, to.0, &mut new, to.1, DentryRecord { cookie, ..source }, now);
                }
                None => add_entry(tx, to.0, &mut new, to.1, source.ino, source.kind, now),
            }

            if same {
                old = new.clone();
            }

            let mut removed = None;
            match (&target, mode) {
                (Some(existing), RenameMode::Exchange) => {
                    let entry = DentryRecord { cookie: source.cookie, ..*existing };
                    add_entry_at(tx, from.0, &mut old, from.1, entry, now);
                    if same {
                        new = old.clone();
                    }
                    move_inode(tx, existing.ino, to.0, from.0, now, None)?;
                }
                (Some(existing), _) => removed = Some(unlink_inode(tx, existing.ino, to.0, now)?),
                (None, _) => {}
            }

            if let Some((ino, node)) = &whiteout {
                let gid = if old.mode & SETGID == 0 { node.gid } else { old.gid };
                let inode = InodeRecord { parent: from.0, gid, ..new_inode(node) };
                add_entry(tx, from.0, &mut old, from.1, *ino, inode.kind, now);
                charge_new(tx, from.0, &inode)?;
                tx.put_inode(*ino, &inode);
                tx.delta.inode(None, Some(&inode));
            }

            tx.put_inode(from.0, &old);
            if !same {
                tx.put_inode(to.0, &new);
            }

            let former = match &removed {
                Some(Removed { ino, inode, .. }) if inode.nlink == 0 => {
                    inherit_chain(tx, source.ino, *ino)?;
                    let former = settled_content(tx, inode)?;
                    if let Some(former) = &former {
                        keep_displaced(tx, source.ino, former, *ino, inode)?;
                    }
                    former
                }
                _ => None,
            };

            move_inode(tx, source.ino, from.0, to.0, now, former)?;
            if walk {
                request_walk(tx, source.ino);
                if let (Some(existing), RenameMode::Exchange) = (&target, mode) {
                    request_walk(tx, existing.ino);
                }
            }
            Ok(removed)
        })
    }
}

fn whiteout(uid: u32, gid: u32, now: Timestamp) -> NewNode {
    let kind = FileKind::CharDevice;
    let target = Vec::new();
    NewNode { kind, mode: 0, umask: None, uid, gid, rdev: 0, target, now }
}

/// Fails if moving `moved` into `into` would make a directory its own ancestor.
fn refuse_loop(tx: &Tx<'_>, moved: Ino, into: Ino) -> Result<()> {
    let mut at = into;
    for _ in 0..MAX_DEPTH {
        if at == moved {
            return Err(MetadataError::Invalid("cannot move a directory into itself"));
        }
        if at == Ino::ROOT {
            return Ok(());
        }
        at = tx.inode(at)?.parent;
    }

    Err(damaged(&keys::inode(into), "its parents form a cycle"))
}

/// Moves a file's quota charge when it is renamed into another directory.
fn charge_rename(tx: &mut Tx<'_>, from: Ino, ino: Ino, to: Ino) -> Result<()> {
    let old = quotas_in(tx, from)?;
    let new = quotas_in(tx, to)?;
    if old == new {
        return Ok(());
    }

    let inode = tx.inode(ino)?;
    if inode.kind == FileKind::Directory || inode.nlink > 1 {
        return Err(MetadataError::CrossesQuota(ino));
    }
    charge_move(tx, ino, &inode, new, false)
}

/// Updates the ctime and parent of a renamed inode. If it has no recovery fallback of its own, it
/// inherits `replaced`, the content of the file that it overwrote.
fn move_inode(
    tx: &mut Tx<'_>,
    ino: Ino,
    from: Ino,
    to: Ino,
    now: Timestamp,
    replaced: Option<Cid>,
) -> Result<()> {
    let mut inode = tx.inode(ino)?;
    flags_of(tx, ino, &inode)?.permit_change()?;
    inode.ctime = now;
    inode.former = inode.former.or(replaced);
    if from != to {
        if inode.kind == FileKind::Directory || inode.nlink <= 1 {
            inode.parent = to;
        } else {
            count_link(tx, ino, to, 1)?;
            if count_link(tx, ino, from, -1)? == 0 && inode.parent == from {
                inode.parent = to;
            }
        }
    }

    tx.put_inode(ino, &inode);
    Ok(())
}
