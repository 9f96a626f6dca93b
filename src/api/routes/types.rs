//! The state and result types of the route handlers.

use std::sync::Arc;

use axum::Json;
use serde_json::Value;

use crate::api::error::Problem;
use crate::api::provider::Provider;

pub(crate) type ProviderState = axum::extract::State<Arc<Provider>>;

/// A command's JSON response, forwarded unchanged.
pub(super) type JsonResult = Result<Json<Value>, Problem>;
