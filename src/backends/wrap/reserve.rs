//! Lets calls use a backend's *reserve*, the space beyond its usual limit.
//!
//! The data of an old checkpoint can be deleted only after a newer one has been stored. A full
//! backend must therefore accept those writes, or it could never free any space.

use async_trait::async_trait;

use super::around::{Around, Attempt};
use crate::error::BackendError;
use crate::operation::{Operation, with_reserve};

/// Middleware whose calls may exceed the backend's capacity. The caller must free more space than
/// it writes.
pub struct Reserve;

#[async_trait]
impl Around for Reserve {
    async fn around<T: Send + 'static>(
        &self,
        _: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        with_reserve(attempt()).await
    }
}
