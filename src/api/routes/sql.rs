//! The route for read-only SQL queries on the metadata.

use axum::extract::State;
use axum::{Extension, Json};
use cairnfs_volume::protocol::operations::files::Found;
use cairnfs_volume::protocol::operations::status::sql::RunQuery;
use serde::Deserialize;
use utoipa::ToSchema;

use super::types::ProviderState;
use crate::api::auth::{Caller, Role};
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::JsonBody;
use crate::api::limits::{MAX_SQL_ROWS, SQL_ROWS};

/// Query timeout in seconds. It is shorter than the provider's command timeout.
const TIMEOUT_S: u32 = 25;

/// A SQL query.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Question)]
pub(super) struct SqlRequest {
    /// A single `SELECT` statement in the `SQLite` dialect.
    #[schema(example = "SELECT path, size FROM files ORDER BY size DESC LIMIT 10")]
    sql: String,
    /// Maximum number of rows: 1 to 10,000 (default: 1,000).
    #[schema(minimum = 1, maximum = 10000)]
    limit: Option<u32>,
}

/// Run a read-only query on the metadata, like `cairn query`. The tables are `files`, `paths`,
/// `inodes`, `dentries`, `xattrs`, `contents` and `copies` (admin, because they contain all file
/// names).
#[utoipa::path(post, path = "/api/query", tag = "files", request_body = SqlRequest, responses((status = 200, body = Found)))]
pub(super) async fn query(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    JsonBody(SqlRequest { sql, limit }): JsonBody<SqlRequest>,
) -> Result<Json<Found>, Problem> {
    caller.need(Role::Admin)?;
    let limit = limit.unwrap_or(SQL_ROWS);
    if !(1..=MAX_SQL_ROWS).contains(&limit) {
        return Err(Problem::new(ProblemCode::Usage, format!("limit must be 1 to {MAX_SQL_ROWS}")));
    }
    provider.call(RunQuery { sql, limit, seconds: TIMEOUT_S }).await.map(Json)
}
