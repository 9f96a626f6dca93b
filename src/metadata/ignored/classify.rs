//! Decides within a transaction whether an inode is ignored, and changes that.
//!
//! Every doubt is resolved in favour of protection.

use cairnfs_base::types::{FileKind, Ino, Name};

use super::rules::RuleSet;
use super::walks::{request_fetch, request_ignore_walk, walks_in};
use crate::catalog::references::{ignore_content, protect_content};
use crate::database::Tx;
use crate::error::Result;
use crate::keys;
use crate::namespace::entry_name::EntryName;
use crate::records::{ContentRecord, DentryRecord, InodeRecord, decode};

/// Maximum number of entries of a directory that are searched for the names of a file.
const MAX_SEARCHED_ENTRIES: usize = 4096;

/// Returns whether `name` is ignored in `directory`, which is the record of its parent.
pub(crate) fn is_ignored_name(
    tx: &Tx<'_>,
    rules: &RuleSet,
    directory: &InodeRecord,
    EntryName { parent, name }: EntryName<'_>,
    kind: FileKind,
) -> Result<bool> {
    Ok(directory.is_ignored
        || rules.matching_rule(tx.db.engine().as_ref(), parent, name, kind)?.is_some())
}

/// Returns whether every name of an inode is known to be ignored. This searches its directories.
pub(super) fn has_only_ignored_names(
    tx: &Tx<'_>,
    rules: &RuleSet,
    ino: Ino,
    inode: &InodeRecord,
) -> Result<bool> {
    let mut parents = vec![inode.parent];
    if inode.nlink > 1 {
        let rows = tx.below(&keys::number(keys::PARENT, ino.0))?;
        parents = rows.iter().filter_map(|(key, _)| keys::second_number_in(key).map(Ino)).collect();
    }

    for parent in parents {
        let directory = tx.directory(parent)?;
        if directory.is_ignored {
            continue;
        }
        if rules.rules().is_empty() || directory.entries > MAX_SEARCHED_ENTRIES as u64 {
            return Ok(false);
        }

        let prefix = keys::number(keys::DENTRY, parent.0);
        for (key, value) in tx.below(&prefix)? {
            if decode::<DentryRecord>(&key, &value)?.ino != ino {
                continue;
            }
            let Ok(name) = &Name::new(&key[prefix.len()..]) else { return Ok(false) };
            if !is_ignored_name(tx, rules, &directory, EntryName { parent, name }, inode.kind)? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Returns whether an inode should be ignored, given one of its names.
fn should_be_ignored(
    tx: &Tx<'_>,
    rules: &RuleSet,
    entry: EntryName<'_>,
    ino: Ino,
    inode: &InodeRecord,
) -> Result<bool> {
    let has_one_name = inode.kind == FileKind::Directory || inode.nlink <= 1;
    Ok(is_ignored_name(tx, rules, &tx.directory(entry.parent)?, entry, inode.kind)?
        && (has_one_name || has_only_ignored_names(tx, rules, ino, inode)?))
}

/// Reclassifies an inode that has just got the name `entry`. The transaction must have stored all
/// rows of that change. `policies` are the numbers of the replication policies that apply there.
pub(crate) fn classify_name(
    tx: &mut Tx<'_>,
    rules: &RuleSet,
    entry: EntryName<'_>,
    ino: Ino,
    policies: &[u32],
) -> Result<()> {
    if !rules.is_in_use() {
        return Ok(());
    }

    let inode = tx.inode(ino)?;
    match (inode.is_ignored, should_be_ignored(tx, rules, entry, ino, &inode)?) {
        (true, false) => protect(tx, ino, &inode, policies),
        (false, true) => ignore_once_local(tx, ino, &inode),
        _ => Ok(()),
    }
}

/// Like [`classify_name`], for an inode that has left the directory `from`. If it is a directory, a
/// walk is requested for what is below it.
pub(crate) fn classify_move(
    tx: &mut Tx<'_>,
    rules: &RuleSet,
    from: Ino,
    to: EntryName<'_>,
    ino: Ino,
    policies: &[u32],
) -> Result<()> {
    if !rules.is_in_use() {
        return Ok(());
    }

    let was_ignored = tx.inode(ino)?.is_ignored;
    classify_name(tx, rules, to, ino, policies)?;
    let inode = tx.inode(ino)?;
    if inode.kind != FileKind::Directory || inode.entries == 0 {
        return Ok(());
    }

    // A walk in progress misses a directory that moves into the part that it has visited.
    if inode.is_ignored != was_ignored
        || (!inode.is_ignored && rules.depends_on_move(from, to.parent))
        || !walks_in(tx)?.is_empty()
    {
        request_ignore_walk(tx, ino)?;
    }
    Ok(())
}

/// Reclassifies an inode that has lost a name, which may have been its last protected one.
pub(crate) fn classify_remaining_names(
    tx: &mut Tx<'_>,
    rules: &RuleSet,
    ino: Ino,
    inode: &InodeRecord,
) -> Result<()> {
    let may_change = !rules.rules().is_empty() && inode.nlink > 0 && !inode.is_ignored;
    if may_change && has_only_ignored_names(tx, rules, ino, inode)? {
        ignore_once_local(tx, ino, inode)?;
    }
    Ok(())
}

fn protect(tx: &mut Tx<'_>, ino: Ino, before: &InodeRecord, policies: &[u32]) -> Result<()> {
    if let Some(root) = before.ignored_content() {
        protect_content(tx, &root, policies, before.ctime)?;
    }
    put(tx, ino, before, &InodeRecord { is_ignored: false, ..before.clone() });
    Ok(())
}

/// Ignores an inode, unless the local store may lack its data. Such a file stays protected until it
/// has been downloaded, because the backends would otherwise delete its only copies.
fn ignore_once_local(tx: &mut Tx<'_>, ino: Ino, inode: &InodeRecord) -> Result<()> {
    if let Some(root) = inode.content.filter(|_| inode.kind == FileKind::File) {
        let record: Option<ContentRecord> = tx.get(&keys::of_cid(keys::CONTENT, &root))?;
        if !record.is_some_and(|record| record.is_complete_locally()) {
            request_fetch(tx, ino);
            return Ok(());
        }
    }
    ignore(tx, ino, inode)
}

/// Ignores an inode whose data is in the local store.
pub(super) fn ignore(tx: &mut Tx<'_>, ino: Ino, before: &InodeRecord) -> Result<()> {
    let after = InodeRecord { is_ignored: true, former: None, ..before.clone() };
    if let Some(root) = after.ignored_content() {
        ignore_content(tx, &root, before.ctime.seconds)?;
    }
    put(tx, ino, before, &after);
    Ok(())
}

fn put(tx: &mut Tx<'_>, ino: Ino, before: &InodeRecord, after: &InodeRecord) {
    debug_assert_ne!(before.is_ignored, after.is_ignored, "an inode is reclassified in vain");
    tx.delta.inode(Some(before), Some(after));
    tx.put_inode(ino, after);
    // The backends must learn of this change, unlike the others of an ignored inode.
    tx.journal.unchanged.remove(&ino.0);
}
