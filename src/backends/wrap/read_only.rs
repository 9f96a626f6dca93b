//! A switch that makes an open backend reject writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;

use super::around::{Around, Attempt};
use crate::error::{BackendError, ErrorKind};
use crate::operation::Operation;

/// Rejects writes and deletes while its flag is set, including further calls from batches already
/// in progress.
pub struct ReadOnly(Arc<AtomicBool>);

impl ReadOnly {
    /// Creates the middleware. The caller keeps a clone of `on` to toggle it.
    #[must_use]
    pub fn new(on: Arc<AtomicBool>) -> Self {
        Self(on)
    }
}

#[async_trait]
impl Around for ReadOnly {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        if operation.writes() && self.is_closed() {
            let message = "the backend is set to read-only; run `cairn backend read-only ID --off` \
                 to allow writes";
            return Err(BackendError::new(ErrorKind::ReadOnly, message));
        }
        attempt().await
    }

    fn is_closed(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::Block;

    use super::*;
    use crate::backend::Backend;
    use crate::kinds::memory::MemoryBackend;
    use crate::wrap::around::Wrapped;

    #[tokio::test]
    async fn read_only_wrapper_rejects_writes_and_deletes() {
        let switch = Arc::new(AtomicBool::new(false));
        let inner = Arc::new(MemoryBackend::new("m"));
        let backend = Wrapped::new(inner, ReadOnly::new(Arc::clone(&switch)));
        let block = Block::raw("kept".into());
        backend.put(&block).await.unwrap();
        switch.store(true, Ordering::Release);
        assert!(backend.capabilities().read_only);
        backend.probe().await.unwrap();
        assert_eq!(backend.get(&block.cid, None).await.unwrap(), block.data);

        let other = Block::raw("other".into());
        let refused = [
            backend.put(&other).await,
            backend.put_many(std::slice::from_ref(&other)).await,
            backend.delete(&block.cid).await,
            backend.delete_many(std::slice::from_ref(&block.cid)).await,
            backend.put_name("a", &block.cid).await,
            backend.delete_name("a").await,
        ];

        for response in refused {
            assert_eq!(response.unwrap_err().kind, ErrorKind::ReadOnly);
        }

        switch.store(false, Ordering::Release);
        assert!(!backend.capabilities().read_only);
        backend.delete(&block.cid).await.unwrap();
    }
}
