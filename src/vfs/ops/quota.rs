//! Sets and removes directory quotas.

use crate::metadata::{MetadataError, QuotaLimits, QuotaUsage};
use crate::types::Ino;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

impl Vfs {
    /// Sets a directory's quota. Returns its usage, including uncommitted writes, once the quota is
    /// enforced.
    ///
    /// # Errors
    /// `ENOTDIR`, `EROFS`, or `ENOSPC` if there are too many quotas.
    pub fn set_quota(&self, ino: Ino, limits: QuotaLimits) -> Result<QuotaUsage, VfsError> {
        self.refuse_read_only(&[ino])?;
        self.namespace.set_quota(ino, limits, self.now(), &mut || {
            for node in self.nodes.all() {
                let state = node.state.write();
                let growth = state.record.size.cast_signed() - state.stored_size.cast_signed();
                if state.dirty && growth != 0 {
                    self.namespace.stage_growth(node.ino, growth, true)?;
                }
            }
            Ok(())
        })?;
        self.reload(&[ino])?;
        let quotas = self.namespace.quotas_at(ino)?;
        let own = quotas.into_iter().find(|quota| quota.ino == ino);
        own.ok_or_else(|| MetadataError::NotFound.into())
    }

    /// Removes a directory's quota.
    ///
    /// # Errors
    /// `ENODATA` if it has no quota, or `EROFS`.
    pub fn remove_quota(&self, ino: Ino) -> Result<(), VfsError> {
        self.refuse_read_only(&[ino])?;
        self.namespace.remove_quota(ino, self.now())?;
        self.reload(&[ino])
    }
}
