//! Distinguishes rejected credentials from a missing permission.
//!
//! Backends report both as [`ErrorKind::Denied`]. After a denial, this middleware therefore tries a
//! read. A backend that allows it is read-only, and its replicas remain usable. One that fails the
//! read too is unreachable, and its replicas must be replaced after the grace period.
//!
//! A denied deletion is reported separately, because the same credentials may still allow uploads.

use std::sync::Arc;

use async_trait::async_trait;
use cairnfs_base::types::Cid;

use super::around::{Around, Attempt};
use crate::backend::Backend;
use crate::error::{BackendError, Condition, ErrorKind};
use crate::operation::Operation;

/// A prefix that matches no name, so listing it is the cheapest authenticated read.
const NO_NAMES: &str = "access-check/";

/// Reports a denied call as [`ErrorKind::Unavailable`] unless the backend can still be read.
pub(super) struct CredentialCheck(pub Arc<dyn Backend>);

impl CredentialCheck {
    /// Refines the `error` of a denied `operation`, by testing whether the backend allows a read.
    async fn classify_denial(&self, operation: Operation, error: BackendError) -> BackendError {
        let Self(backend) = self;
        if backend.names(NO_NAMES).await.is_err() {
            return BackendError { kind: ErrorKind::Unavailable, ..error };
        }

        let is_deletion =
            matches!(operation, Operation::Delete | Operation::DeleteMany | Operation::DeleteName);
        if is_deletion { error.caused_by(Condition::DeletionRefused) } else { error }
    }
}

#[async_trait]
impl Around for CredentialCheck {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        match attempt().await {
            Err(error) if error.kind == ErrorKind::Denied => {
                Err(self.classify_denial(operation, error).await)
            }
            result => result,
        }
    }
}

/// Deletes a damaged block before it is uploaded again. If the credentials allow no deletions,
/// this succeeds anyway, and the upload overwrites the block.
pub async fn discard_damaged(backend: &dyn Backend, cid: &Cid) -> Result<(), BackendError> {
    match backend.delete(cid).await {
        Err(error) if Condition::DeletionRefused.is_cause_of(&error) => Ok(()),
        deleted => deleted,
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::Block;

    use super::*;
    use crate::kinds::memory::MemoryBackend;
    use crate::wrap::around::Wrapped;

    #[tokio::test]
    async fn denied_reads_mean_unreachable() {
        let inner = Arc::new(MemoryBackend::new("m"));
        let backend = Wrapped::new(inner.clone(), CredentialCheck(inner.clone()));
        let block = Block::raw("data".into());
        inner.fail_times(Operation::Put, ErrorKind::Denied, 2);
        assert_eq!(backend.put(&block).await.unwrap_err().kind, ErrorKind::Denied);
        inner.fail_times(Operation::Names, ErrorKind::Denied, 1);
        assert_eq!(backend.put(&block).await.unwrap_err().kind, ErrorKind::Unavailable);
    }
}
