//! Marks small uploads for which a program waits, so that they do not queue behind large ones.
//!
//! The mark is task-local state, which the wrapped backend reads with `pacing::is_express`.

use async_trait::async_trait;

use super::around::{Around, Attempt};
use crate::backends::error::BackendError;
use crate::backends::operation::Operation;
use crate::backends::pacing::as_express;

/// Middleware whose uploads bypass the pack layout's upload permits. The caller must keep them few
/// and small.
pub(crate) struct Express;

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
