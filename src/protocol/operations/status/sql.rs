//! The request of `cairn query`.

use serde::{Deserialize, Serialize};

use crate::protocol::operations::files::Found;
use crate::protocol::request::request;

/// Runs an SQL query on the metadata tables.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RunQuery {
    /// A single `SELECT` statement.
    pub sql: String,
    /// Maximum number of result rows.
    pub limit: u32,
    /// Timeout in seconds, including the wait for other queries.
    pub seconds: u32,
}

request!(RunQuery, "query", Found, read_only);
