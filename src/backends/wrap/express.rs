//! Marks small uploads for which a program waits, so that they do not queue behind large ones.
//!
//! The mark is task-local state, which the wrapped backend reads with `pacing::is_express`.

use async_trait::async_trait;

use super::around::{Around, Attempt};
use crate::error::BackendError;
use crate::operation::Operation;
use crate::pacing::as_express;

/// Middleware whose uploads bypass the pack layout's upload permits. The caller must keep them few
/// and small.
pub struct Express;

#[async_trait]
impl Around for Express {
    async fn around<T: Send + 'static>(
        &self,
        _: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        as_express(attempt()).await
    }
}
