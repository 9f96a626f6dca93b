//! Creates unnamed files, and manages the quota charges of orphans.

use super::entries::{Created, Entries, NewNode, inherit};
use super::quota::ledger::QuotaChain;
use super::quota::records::orphan_row;
use crate::metadata::error::MetadataError;
use crate::metadata::keys;
use crate::types::{FileKind, Ino};

impl Entries {
    /// Creates an `O_TMPFILE` inode. It inherits group, ACL, policy and quotas from `parent`.
    pub fn create_unnamed(&self, parent: Ino, node: &NewNode) -> Result<Created, MetadataError> {
        let ino = self.db.next_ino()?;
        self.db.run(|tx| {
            let directory = tx.directory(parent)?;
            let mut inode = inherit(tx, parent, &directory, ino, node)?;
            inode.nlink = 0;
            tx.charge_new(parent, &inode)?;
            let chain =
                if self.db.has_quotas() { tx.quotas_in(parent)? } else { QuotaChain::default() };
            tx.inner.put(&keys::number(keys::ORPHAN, ino.0), &orphan_row(&chain));
            tx.put_inode(ino, &inode);
            tx.delta.inode(None, Some(&inode));
            Ok(Created { ino, inode, directory: None })
        })
    }

    /// Charges an orphan to the quotas of its last directory, or releases it from all quotas.
    pub fn charge_orphan(&self, ino: Ino, charged: bool) -> Result<(), MetadataError> {
        if !self.db.has_quotas() {
            return Ok(());
        }
        self.db.run(|tx| {
            let inode = match tx.inode(ino) {
                Ok(inode) if inode.nlink == 0 => inode,
                Ok(_) | Err(MetadataError::NotFound) => return Ok(()),
                Err(error) => return Err(error),
            };
            let key = keys::number(keys::ORPHAN, ino.0);
            // Read, so that a concurrent change of the charge conflicts with this one.
            tx.inner.get(&key)?;
            let chain = match charged.then(|| tx.inode(inode.parent)) {
                None => QuotaChain::default(),
                Some(Ok(parent)) if parent.kind == FileKind::Directory && parent.nlink > 0 => {
                    tx.quotas_in(inode.parent)?
                }
                Some(Ok(_) | Err(MetadataError::NotFound)) => tx.quotas_in(Ino::ROOT)?,
                Some(Err(error)) => return Err(error),
            };
            tx.inner.put(&key, &orphan_row(&chain));
            tx.charge_move(ino, &inode, chain, true)
        })
    }
}
