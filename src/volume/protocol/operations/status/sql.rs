//! The requests of `cairn query` and `cairn inventory`.

use cairnfs_metadata::tabular::TableFormat;
use serde::{Deserialize, Serialize};

use crate::protocol::operations::files::Found;
use crate::protocol::operations::restore_points::Moment;
use crate::protocol::request::request;

/// Runs an SQL query on the metadata tables.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunQuery {
    /// A single `SELECT` statement.
    pub sql: String,
    /// Maximum number of result rows.
    pub limit: u32,
    /// Timeout in seconds, including the wait for other queries.
    pub seconds: u32,
}

request!(RunQuery, "query", Found, read_only);

/// Writes the whole result of a query to a file of the client.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SaveQuery {
    pub sql: String,
    /// The client's file descriptor to write to.
    pub fd: i32,
    pub format: TableFormat,
}

request!(SaveQuery, "query_save", SavedTable, read_only);

/// Writes one row for each path at or below `path` to a file of the client.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WriteInventory {
    pub path: Vec<u8>,
    /// A time, restore point or snapshot (default: now).
    pub at: Option<String>,
    /// The client's file descriptor to write to.
    pub fd: i32,
    pub format: TableFormat,
}

request!(WriteInventory, "inventory", SavedTable, read_only);

/// The response to [`SaveQuery`] and [`WriteInventory`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SavedTable {
    pub rows: u64,
    pub format: TableFormat,
    /// The earlier state that an inventory shows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Moment>,
}
