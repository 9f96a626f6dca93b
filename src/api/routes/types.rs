//! The state, result types and page size that the route handlers share.

use std::sync::Arc;

use axum::Json;

use crate::api::error::{Problem, usage};
use crate::api::provider::Provider;

pub(crate) type ProviderState = axum::extract::State<Arc<Provider>>;

/// An operation's response as JSON.
pub(crate) type JsonResult<T> = Result<Json<T>, Problem>;

const DEFAULT_PAGE_SIZE: u16 = 100;
const MAX_PAGE_SIZE: u16 = 1000;

/// Validates the `limit` parameter of a list.
pub(super) fn page_size(limit: Option<u16>) -> Result<u16, Problem> {
    let limit = limit.unwrap_or(DEFAULT_PAGE_SIZE);
    if (1..=MAX_PAGE_SIZE).contains(&limit) {
        return Ok(limit);
    }
    Err(usage(format!("limit must be 1 to {MAX_PAGE_SIZE}")))
}
