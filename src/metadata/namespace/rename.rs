//! Renames and exchanges directory entries.
//!
//! A rename is one transaction with the semantics of renameat2(2). It checks the flags, the kinds
//! of both inodes and that no directory becomes its own ancestor. It also moves the quota charges,
//! and lets a file inherit the recovery fallback of the file that it replaces. The file also
//! inherits its policy rule and its keep mark; see [`RuleTransfer`].

use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, FileKind, Ino, Timestamp};
use serde::{Deserialize, Serialize};

use super::checks::Checks;
use super::entries::{
    NewNode, Removed, SETGID, add_entry, add_entry_at, count_link, dentry_key, new_inode,
    remove_entry, unlink_inode,
};
use super::entry_name::EntryName;
use super::flags::flags_of;
use super::limits::{MAX_DEPTH, MAX_LINKS};
use super::quota::charge::{Limits, charge_move, charge_new, quotas_in};
use super::rule_transfer::{Predecessor, RuleTransfer, TrashNote};
use crate::catalog::fallbacks::keep_displaced;
use crate::catalog::notes::{Note, decode_note};
use crate::catalog::policies::request_walk;
use crate::catalog::references::settled_content;
use crate::database::{Database, Tx};
use crate::error::{MetadataError, Result};
use crate::ignored::classify::{classify_move, classify_name, classify_remaining_names};
use crate::ignored::rules::RuleSet;
use crate::journal::chain_rows::inherit_chain;
use crate::keys;
use crate::records::{DentryRecord, InodeRecord, damaged};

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

/// What a rename does about replication policies.
#[derive(Default)]
pub struct PolicyEffects {
    /// Requests a policy walk: a later pass that applies the policy of the new location to the
    /// moved inodes.
    pub walk: bool,
    /// Changes the rule of the source. Apart from this, a file inherits from one that it replaces.
    pub transfer: Option<RuleTransfer>,
    /// The policy numbers that the source gets if the rename ends its being ignored.
    pub policies: Vec<u32>,
    /// The same for the target of an exchange.
    pub exchanged_policies: Vec<u32>,
}

component! {
    /// Moves and exchanges directory entries.
    pub struct Renamer(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
        checks: Checks = Checks::All,
    }
}

impl Renamer {
    /// Returns a renamer whose changes must pass only the given `checks`.
    #[must_use]
    pub fn with_checks(&self, checks: Checks) -> Self {
        Self { db: Arc::clone(&self.db), checks }
    }

    /// Moves the entry `from` to `to`, and returns the inode that was replaced, if any.
    pub fn rename(
        &self,
        from: EntryName<'_>,
        to: EntryName<'_>,
        mode: RenameMode,
        now: Timestamp,
        effects: &PolicyEffects,
    ) -> Result<Option<Removed>> {
        let rules = self.db.ignore_rules().read();
        if !rules.is_in_use() || !(self.is_directory(from)? || self.is_directory(to)?) {
            return self.rename_under(&rules, from, to, mode, now, effects);
        }

        // The verdicts of the rules depend on where the directories are.
        drop(rules);
        let rules = self.db.ignore_rules().write();
        let removed = self.rename_under(&rules, from, to, mode, now, effects)?;
        for EntryName { parent, name } in [from, to] {
            if let Some(entry) = self.db.row::<DentryRecord>(&dentry_key(parent, name))? {
                rules.note_directory(entry.ino, parent, name);
            }
        }
        Ok(removed)
    }

    fn is_directory(&self, entry: EntryName<'_>) -> Result<bool> {
        let entry: Option<DentryRecord> = self.db.row(&dentry_key(entry.parent, entry.name))?;
        Ok(entry.is_some_and(|entry| entry.kind == FileKind::Directory))
    }

    fn rename_under(
        &self,
        rules: &RuleSet,
        from: EntryName<'_>,
        to: EntryName<'_>,
        mode: RenameMode,
        now: Timestamp,
        effects: &PolicyEffects,
    ) -> Result<Option<Removed>> {
        let whiteout = match mode {
            RenameMode::Whiteout { uid, gid } => {
                Some(Whiteout::new(self.db.next_ino()?, uid, gid, now))
            }
            _ => None,
        };

        self.db.run_with(self.checks, |tx| {
            let Some(mut rename) = Rename::load(tx, from, to, mode, now)? else { return Ok(None) };
            rename.check_flags(tx)?;
            rename.check_loops(tx)?;
            rename.check_replacement(tx)?;
            rename.charge_quotas(tx)?;
            rename.check_link_limits()?;

            rename.move_entry(tx);
            let removed = rename.displace_target(tx)?;
            if let Some(whiteout) = &whiteout {
                rename.add_whiteout(tx, whiteout)?;
            }
            rename.put_directories(tx);

            let moved = rename.source.ino;
            let fallback = match &removed {
                Some(removed) if removed.inode.nlink == 0 => inherit_history(tx, moved, removed)?,
                _ => None,
            };
            move_inode(tx, moved, from.parent, to.parent, now, fallback)?;

            if let Some(transfer) = &effects.transfer {
                transfer.apply(tx, moved)?;
            }
            if let Some(Removed { ino, inode }) = &removed
                && inode.kind == FileKind::File
                && !matches!(effects.transfer, Some(RuleTransfer::EnterTrash(_)))
            {
                let replaced = Predecessor { ino: *ino, rule: inode.policy.clone() };
                RuleTransfer::Inherit(replaced).apply(tx, moved)?;
            }

            classify_move(tx, rules, from.parent, to, moved, &effects.policies)?;
            if let Some(exchanged) = rename.exchanged() {
                let policies = &effects.exchanged_policies;
                classify_move(tx, rules, to.parent, from, exchanged.ino, policies)?;
            }
            if let Some(whiteout) = &whiteout {
                classify_name(tx, rules, from, whiteout.ino, &[])?;
            }
            if let Some(removed) = &removed {
                classify_remaining_names(tx, rules, removed.ino, &removed.inode)?;
            }

            if effects.walk {
                request_walk(tx, moved);
                if let Some(exchanged) = rename.exchanged() {
                    request_walk(tx, exchanged.ino);
                }
            }
            Ok(removed)
        })
    }

    /// Applies `transfer` to an inode without renaming it, and returns the inode's new record.
    pub fn transfer_rule(&self, ino: Ino, transfer: &RuleTransfer) -> Result<InodeRecord> {
        self.db.run_with(self.checks, |tx| {
            transfer.apply(tx, ino)?;
            tx.inode(ino)
        })
    }

    /// Returns the note of an inode that has been given a rule for its stay in a trash.
    pub fn trash_note(&self, ino: Ino, inode: &InodeRecord) -> Result<Option<TrashNote>> {
        if !inode.has_xattrs {
            return Ok(None);
        }
        let key = TrashNote::key(ino);
        self.db.engine().get(&key)?.map(|json| TrashNote::decode(&key, &json)).transpose()
    }

    /// Returns whether an inode has a keep mark of its own.
    pub fn is_kept(&self, ino: Ino) -> Result<bool> {
        let key = Note::KeptPaths.key();
        let kept: Option<Vec<Ino>> = decode_note(&key, self.db.row(&key)?)?;
        Ok(kept.is_some_and(|kept| kept.contains(&ino)))
    }
}

/// The device node that [`RenameMode::Whiteout`] leaves at the old name.
struct Whiteout {
    ino: Ino,
    node: NewNode,
}

impl Whiteout {
    fn new(ino: Ino, uid: u32, gid: u32, now: Timestamp) -> Self {
        let kind = FileKind::CharDevice;
        let node =
            NewNode { kind, mode: 0, umask: None, uid, gid, rdev: 0, target: Vec::new(), now };
        Self { ino, node }
    }
}

/// One attempt at a rename, with the rows that its transaction has read.
struct Rename<'n> {
    from: EntryName<'n>,
    to: EntryName<'n>,
    mode: RenameMode,
    now: Timestamp,
    source: DentryRecord,
    /// The existing entry under the new name, if there is one.
    target: Option<DentryRecord>,
    old_directory: InodeRecord,
    /// The record of the destination directory, or `None` if the entry stays in its directory.
    other_directory: Option<InodeRecord>,
}

impl<'n> Rename<'n> {
    /// Reads the entries and their directories. Returns `None` if there is nothing to do.
    fn load(
        tx: &Tx<'_>,
        from: EntryName<'n>,
        to: EntryName<'n>,
        mode: RenameMode,
        now: Timestamp,
    ) -> Result<Option<Self>> {
        let source: DentryRecord =
            tx.get(&dentry_key(from.parent, from.name))?.ok_or(MetadataError::NotFound)?;
        let target: Option<DentryRecord> = tx.get(&dentry_key(to.parent, to.name))?;
        let old_directory = tx.directory(from.parent)?;
        let other_directory =
            if from.parent == to.parent { None } else { Some(tx.directory(to.parent)?) };
        let rename = Self { from, to, mode, now, source, target, old_directory, other_directory };
        if rename.new_directory().nlink == 0 {
            return Err(MetadataError::NotFound);
        }

        match (target, mode) {
            (Some(_), RenameMode::NoReplace) => Err(MetadataError::Exists),
            (None, RenameMode::Exchange) => Err(MetadataError::NotFound),
            // Both names refer to the same inode, so POSIX requires a no-op.
            (Some(target), _) if target.ino == source.ino => Ok(None),
            _ => Ok(Some(rename)),
        }
    }

    fn is_within_directory(&self) -> bool {
        self.other_directory.is_none()
    }

    fn new_directory(&self) -> &InodeRecord {
        self.other_directory.as_ref().unwrap_or(&self.old_directory)
    }

    /// Returns the entry that moves in the opposite direction, if this is an exchange.
    fn exchanged(&self) -> Option<DentryRecord> {
        if self.mode == RenameMode::Exchange { self.target } else { None }
    }

    /// Checks that the immutable and append-only flags of both directories allow the rename.
    fn check_flags(&self, tx: &Tx<'_>) -> Result<()> {
        flags_of(tx, self.from.parent, &self.old_directory)?.permit_change()?;
        let flags = flags_of(tx, self.to.parent, self.new_directory())?;
        if self.target.is_some() { flags.permit_change() } else { flags.permit_addition() }
    }

    /// Checks that no directory moves below itself.
    fn check_loops(&self, tx: &Tx<'_>) -> Result<()> {
        if self.is_within_directory() {
            return Ok(());
        }

        if self.source.kind == FileKind::Directory {
            refuse_loop(tx, self.source.ino, self.to.parent)?;
        }
        if let Some(exchanged) = self.exchanged()
            && exchanged.kind == FileKind::Directory
        {
            refuse_loop(tx, exchanged.ino, self.from.parent)?;
        }
        Ok(())
    }

    /// Checks that a directory replaces only an empty directory, and nothing else replaces one.
    fn check_replacement(&self, tx: &Tx<'_>) -> Result<()> {
        let Some(target) = self.target else { return Ok(()) };
        if !self.mode.replaces() {
            return Ok(());
        }

        match (self.source.kind == FileKind::Directory, target.kind == FileKind::Directory) {
            (true, false) => Err(MetadataError::NotADirectory(target.ino)),
            (false, true) => Err(MetadataError::IsADirectory(target.ino)),
            (true, true) if tx.directory(target.ino)?.entries > 0 => {
                Err(MetadataError::NotEmpty(target.ino))
            }
            _ => Ok(()),
        }
    }

    /// Moves the quota charge of each inode that changes its directory.
    fn charge_quotas(&self, tx: &mut Tx<'_>) -> Result<()> {
        if self.is_within_directory() || !tx.db.has_quotas() {
            return Ok(());
        }

        charge_rename(tx, self.from.parent, self.source.ino, self.to.parent)?;
        if let Some(exchanged) = self.exchanged() {
            charge_rename(tx, self.to.parent, exchanged.ino, self.from.parent)?;
        }
        Ok(())
    }

    /// Checks that a directory that gains a subdirectory can have another link.
    fn check_link_limits(&self) -> Result<()> {
        if self.is_within_directory() {
            return Ok(());
        }

        let source_is_directory = self.source.kind == FileKind::Directory;
        let target_is_directory =
            self.target.is_some_and(|target| target.kind == FileKind::Directory);
        if source_is_directory && !target_is_directory && self.new_directory().nlink >= MAX_LINKS {
            return Err(MetadataError::TooManyLinks(self.to.parent));
        }

        let moves_directory_back = self.mode == RenameMode::Exchange && target_is_directory;
        if moves_directory_back && !source_is_directory && self.old_directory.nlink >= MAX_LINKS {
            return Err(MetadataError::TooManyLinks(self.from.parent));
        }
        Ok(())
    }

    /// Removes the entries of both names, and adds the source under the new one.
    fn move_entry(&mut self, tx: &mut Tx<'_>) {
        let Self { from, to, source, target, now, .. } = *self;

        // A replaced name, or an inode that stays in its directory, keeps its cookie: its position
        // in a listing. A concurrent readdir then sees each once, and a loop that renames the
        // entries it reads terminates.
        let kept_cookie = match target {
            Some(target) => Some(target.cookie),
            None if self.is_within_directory() => Some(source.cookie),
            None => None,
        };

        remove_entry(tx, from.parent, &mut self.old_directory, from.name, &source, now);
        let directory = self.other_directory.as_mut().unwrap_or(&mut self.old_directory);
        if let Some(target) = &target {
            remove_entry(tx, to.parent, directory, to.name, target, now);
        }

        match kept_cookie {
            Some(cookie) => {
                let entry = DentryRecord { cookie, ..source };
                add_entry_at(tx, to.parent, directory, to.name, entry, now);
            }
            None => add_entry(tx, to.parent, directory, to.name, source.ino, source.kind, now),
        }
    }

    /// Gives the target the old name in an exchange. Otherwise unlinks it, and returns it.
    fn displace_target(&mut self, tx: &mut Tx<'_>) -> Result<Option<Removed>> {
        let Self { from, to, now, .. } = *self;
        let Some(target) = self.target else { return Ok(None) };
        if self.mode != RenameMode::Exchange {
            return Ok(Some(unlink_inode(tx, target.ino, to.parent, now)?));
        }

        let entry = DentryRecord { cookie: self.source.cookie, ..target };
        add_entry_at(tx, from.parent, &mut self.old_directory, from.name, entry, now);
        let inherited_fallback = None;
        move_inode(tx, target.ino, to.parent, from.parent, now, inherited_fallback)?;
        Ok(None)
    }

    /// Creates the whiteout under the old name.
    fn add_whiteout(&mut self, tx: &mut Tx<'_>, whiteout: &Whiteout) -> Result<()> {
        let Whiteout { ino, ref node } = *whiteout;
        let EntryName { parent, name } = self.from;
        let directory = &mut self.old_directory;
        let gid = if directory.mode & SETGID == 0 { node.gid } else { directory.gid };
        let inode = InodeRecord { gid, parent, ..new_inode(node) };

        add_entry(tx, parent, directory, name, ino, inode.kind, self.now);
        charge_new(tx, parent, &inode)?;
        tx.put_inode(ino, &inode);
        tx.delta.inode(None, Some(&inode));
        Ok(())
    }

    /// Stores the directory records, which the earlier steps have changed only in memory.
    fn put_directories(&self, tx: &mut Tx<'_>) {
        tx.put_inode(self.from.parent, &self.old_directory);
        if let Some(directory) = &self.other_directory {
            tx.put_inode(self.to.parent, directory);
        }
    }
}

/// Lets a recovery of the file `ino` fall back on the file that it has replaced. Returns the
/// content to fall back on.
fn inherit_history(tx: &mut Tx<'_>, ino: Ino, replaced: &Removed) -> Result<Option<Cid>> {
    inherit_chain(tx, ino, replaced.ino)?;
    let fallback = settled_content(tx, &replaced.inode)?;
    if let Some(fallback) = &fallback {
        keep_displaced(tx, ino, fallback, replaced.ino, &replaced.inode)?;
    }
    Ok(fallback)
}

/// Fails if moving `moved` into `destination` would make a directory its own ancestor.
fn refuse_loop(tx: &Tx<'_>, moved: Ino, destination: Ino) -> Result<()> {
    let mut ancestor = destination;
    for _ in 0..MAX_DEPTH {
        if ancestor == moved {
            return Err(MetadataError::Invalid("cannot move a directory into itself"));
        }
        if ancestor == Ino::ROOT {
            return Ok(());
        }
        ancestor = tx.inode(ancestor)?.parent;
    }

    Err(damaged(&keys::inode(destination), "its parents form a cycle"))
}

/// Moves a file's quota charge when it is renamed into another directory.
fn charge_rename(tx: &mut Tx<'_>, from: Ino, ino: Ino, to: Ino) -> Result<()> {
    let old_quotas = quotas_in(tx, from)?;
    let new_quotas = quotas_in(tx, to)?;
    if old_quotas == new_quotas {
        return Ok(());
    }

    let inode = tx.inode(ino)?;
    if inode.kind == FileKind::Directory || inode.nlink > 1 {
        return Err(MetadataError::CrossesQuota(ino));
    }
    charge_move(tx, ino, &inode, new_quotas, Limits::Enforce)
}

/// Updates the ctime and parent of a renamed inode. If it has no recovery fallback of its own, it
/// gets `inherited_fallback`, which comes from the file that it overwrote.
fn move_inode(
    tx: &mut Tx<'_>,
    ino: Ino,
    from: Ino,
    to: Ino,
    now: Timestamp,
    inherited_fallback: Option<Cid>,
) -> Result<()> {
    let mut inode = tx.inode(ino)?;
    flags_of(tx, ino, &inode)?.permit_change()?;
    inode.ctime = now;
    inode.former = inode.former.or(inherited_fallback);
    if from != to {
        if inode.kind == FileKind::Directory || inode.nlink <= 1 {
            inode.parent = to;
        } else {
            // The recorded parent of a hard-linked inode changes only if no link is left in it.
            count_link(tx, ino, to, 1)?;
            let links_in_old_parent = count_link(tx, ino, from, -1)?;
            if links_in_old_parent == 0 && inode.parent == from {
                inode.parent = to;
            }
        }
    }

    tx.put_inode(ino, &inode);
    Ok(())
}
