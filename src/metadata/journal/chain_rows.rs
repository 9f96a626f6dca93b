//! Reads and writes the rows of patch chains within a transaction.
//!
//! A [`Chain`] tells a recovery which journal patches to replay onto a file. These functions also
//! record each change in the transaction, so that the commit updates the copy in memory.

use super::chain::Chain;
use crate::metadata::catalog::references::settled_content;
use crate::metadata::database::Tx;
use crate::metadata::error::Result;
use crate::metadata::keys;
use crate::metadata::records::{InodeRecord, damaged};
use crate::types::{FileKind, Ino, cid};

/// Returns the chain of a file, if it has one.
pub(crate) fn chain_of(tx: &Tx<'_>, ino: Ino) -> Result<Option<Chain>> {
    // Most files have no chain, and need no lookup in the engine.
    if !tx.db.journal().chains().contains_key(&ino) {
        return Ok(None);
    }
    let key = Chain::key(ino);
    tx.inner.get(&key)?.map(|value| Chain::decode(&key, &value)).transpose()
}

/// Stores the chain of a file, or deletes it if `chain` is `None`.
pub(super) fn set_chain(tx: &mut Tx<'_>, ino: Ino, chain: Option<Chain>) -> Result<()> {
    let key = Chain::key(ino);
    match chain.as_ref().map(serde_json::to_vec) {
        Some(json) => tx.inner.put(&key, &json.map_err(|e| damaged(&key, e.to_string()))?),
        None => tx.inner.delete(&key),
    }
    tx.marked.push(key);
    tx.journal.chains.push((ino, chain));
    Ok(())
}

/// Lets recovery fall back on the chain of a file that `ino` replaces by rename.
pub(crate) fn inherit_chain(tx: &mut Tx<'_>, ino: Ino, replaced: Ino) -> Result<()> {
    let Some(chain) = chain_of(tx, replaced)? else { return Ok(()) };
    let inode = tx.inode(ino)?;
    if inode.kind == FileKind::File
        && chain_of(tx, ino)?.is_none()
        && settled_content(tx, &inode)?.is_none()
    {
        set_chain(tx, ino, Some(Chain { version: None, ..chain }))?;
    }
    Ok(())
}

/// Prepares for the end of `chain`, so that a recovery cannot fall back on a content that is older
/// than its patches. A newer content replaces the fallback by itself once it is replicated. A file
/// that was committed as empty has no content, so its fallback is set to the empty content here.
pub(super) fn supersede_chain(tx: &mut Tx<'_>, ino: Ino, chain: &Chain) -> Result<()> {
    let Some(inode) = tx.get::<InodeRecord>(&keys::inode(ino))? else { return Ok(()) };
    if inode.content.is_none() && chain.is_sealed(&inode) {
        tx.put_inode(ino, &InodeRecord { former: Some(cid::of_nothing()), ..inode });
        tx.journal.unchanged.insert(ino.0);
    }
    Ok(())
}
