//! Charges the changes of a transaction to the quotas that they affect.
//!
//! Each function adds to the transaction's `Charges`, which the commit checks against the limits.
//! An orphan stays charged until it is reaped.

use std::sync::Arc;

use cairnfs_base::types::{FileKind, Ino};

use super::ledger::{Amount, MovedCharge, QuotaChain};
use super::records::orphan_row;
use crate::database::Tx;
use crate::error::Result;
use crate::keys;
use crate::records::InodeRecord;

/// Returns `chain`. If there is none, because `directory` has been deleted, the transaction is
/// marked stale, so that it does not commit.
fn chain_or_stale(tx: &mut Tx<'_>, chain: Option<QuotaChain>, directory: Ino) -> QuotaChain {
    if let Some(chain) = chain {
        return chain;
    }
    tx.charges.missing_directory = Some(directory);
    Arc::clone(&tx.db.quotas().empty_chain)
}

/// Returns the quotas that apply inside a directory.
pub(crate) fn quotas_in(tx: &mut Tx<'_>, directory: Ino) -> Result<QuotaChain> {
    let db = tx.db;
    let chain = db.quotas().directory_chain(&|key| db.engine().get(key), directory)?;
    Ok(chain_or_stale(tx, chain, directory))
}

/// Returns the quotas that an inode is charged to.
pub(crate) fn quotas_of(tx: &mut Tx<'_>, ino: Ino, inode: &InodeRecord) -> Result<QuotaChain> {
    let db = tx.db;
    let chain = db.quotas().inode_chain(&|key| db.engine().get(key), ino, inode)?;
    Ok(chain_or_stale(tx, chain, inode.parent))
}

/// Charges a new inode to the quotas of `directory`.
pub(crate) fn charge_new(tx: &mut Tx<'_>, directory: Ino, inode: &InodeRecord) -> Result<()> {
    if tx.db.has_quotas() {
        let chain = quotas_in(tx, directory)?;
        tx.charges.charge(&chain, Amount::of(inode));
    }
    Ok(())
}

/// Charges a committed size change, which replaces the file's staged growth.
pub(crate) fn charge_resize(
    tx: &mut Tx<'_>,
    ino: Ino,
    before: &InodeRecord,
    after: &InodeRecord,
) -> Result<()> {
    if tx.db.has_quotas() {
        let chain = quotas_of(tx, ino, before)?;
        let bytes = after.size.cast_signed() - before.size.cast_signed();
        tx.charges.charge(&chain, Amount { bytes, inodes: 0 });
        tx.charges.unstaged.push(ino);
    }
    Ok(())
}

/// Whether a charge is checked against the limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Limits {
    Enforce,
    /// The change cannot be refused, so it may exceed a quota.
    Ignore,
}

/// Moves an inode's charge from the chain of its `stored` record to `chain`.
pub(crate) fn charge_move(
    tx: &mut Tx<'_>,
    ino: Ino,
    stored: &InodeRecord,
    chain: QuotaChain,
    limits: Limits,
) -> Result<()> {
    let old_chain = quotas_of(tx, ino, stored)?;
    if old_chain != chain {
        tx.charges.refund(&old_chain, Amount::of(stored));
        tx.charges.charge(&chain, Amount::of(stored));
        tx.charges.forced |= limits == Limits::Ignore;
        tx.charges.moved.push(MovedCharge { ino, chain });
    }
    Ok(())
}

/// Writes the orphan row of an inode that lost its last link. The row records the quotas that
/// it stays charged to.
pub(crate) fn charge_orphan(tx: &mut Tx<'_>, ino: Ino, stored: &InodeRecord) -> Result<()> {
    let chain = if tx.db.has_quotas() { quotas_of(tx, ino, stored)?.to_vec() } else { Vec::new() };
    tx.inner.put(&keys::number(keys::ORPHAN, ino.0), &orphan_row(&chain));
    Ok(())
}

/// Releases the charge of a reaped orphan, and removes its own quota if it is a directory.
pub(crate) fn charge_reap(tx: &mut Tx<'_>, ino: Ino, stored: &InodeRecord) -> Result<()> {
    if tx.db.has_quotas() {
        let chain = quotas_of(tx, ino, stored)?;
        tx.charges.refund(&chain, Amount::of(stored));
        tx.charges.unstaged.push(ino);
        if stored.kind == FileKind::Directory {
            tx.inner.delete(&keys::number(keys::USAGE, ino.0));
            tx.charges.removed_quotas.push(ino);
        }
    }

    Ok(())
}
