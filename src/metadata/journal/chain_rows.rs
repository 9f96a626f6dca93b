//! Reads and writes the rows of patch chains within a transaction.
//!
//! A file's [`Chain`] lists the patches that a recovery must replay onto it. The journal mirrors
//! these rows in memory, so each change is also noted in the transaction, whose commit updates the
//! mirror.
//!
//! If a recovery cannot find a file's content, it uses the fallback in [`InodeRecord::former`].

use cairnfs_base::types::{FileKind, Ino, cid};

use super::chain::Chain;
use crate::catalog::references::settled_content;
use crate::database::Tx;
use crate::error::Result;
use crate::keys;
use crate::records::{InodeRecord, damaged};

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
    match &chain {
        Some(chain) => {
            let json = serde_json::to_vec(chain).map_err(|e| damaged(&key, e.to_string()))?;
            tx.inner.put(&key, &json);
        }
        None => tx.inner.delete(&key),
    }
    // Mark the row dirty for the next checkpoint, and have the commit update the mirror.
    tx.marked.push(key);
    tx.journal.chains.push((ino, chain));
    Ok(())
}

/// Gives the file `ino` the chain of the file that it replaces by a rename, so that a recovery can
/// still rebuild the old data under that name. This is needed only if `ino` has nothing of its own
/// to recover from: no chain, no replicated content and no fallback.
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

/// Updates the file's fallback before `chain` is removed or replaced, so that a recovery cannot
/// fall back on a content that is older than the chain's patches.
///
/// A newer content replaces the fallback by itself once it is replicated. But a file that was
/// committed as empty has no content, so its fallback is set to the empty content here.
pub(super) fn supersede_chain(tx: &mut Tx<'_>, ino: Ino, chain: &Chain) -> Result<()> {
    let Some(inode) = tx.get::<InodeRecord>(&keys::inode(ino))? else { return Ok(()) };
    if inode.content.is_none() && chain.is_sealed(&inode) {
        tx.put_inode(ino, &InodeRecord { former: Some(cid::of_nothing()), ..inode });
        // Only the fallback differs, which does not count as a change to the file.
        tx.journal.unchanged.insert(ino.0);
    }
    Ok(())
}
