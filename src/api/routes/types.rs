//! The state and result types of the route handlers.

use std::sync::Arc;

use axum::Json;

use crate::api::error::Problem;
use crate::api::provider::Provider;

pub(crate) type ProviderState = axum::extract::State<Arc<Provider>>;

/// An operation's response as JSON.
pub(super) type JsonResult<T> = Result<Json<T>, Problem>;
