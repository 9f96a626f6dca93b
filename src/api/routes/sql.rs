//! The route for read-only SQL queries on the metadata.

use axum::extract::State;
use axum::{Extension, Json};
use serde::Deserialize;
use utoipa::ToSchema;

use super::types::ProviderState;
use crate::api::auth::{Caller, Role};
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::JsonBody;
use crate::api::limits::{SQL_ROWS, SQL_ROWS_MOST};
use crate::protocol::files::Found;
use crate::protocol::released::command::Command;

/// Less than commands have here.
const TIMEOUT_S: u32 = 25;

/// What is asked.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Question)]
pub(super) struct SqlRequest {
    /// One `SELECT`, as `SQLite` has it.
    #[schema(example = "SELECT path, size FROM files ORDER BY size DESC LIMIT 10")]
    sql: String,
    /// Rows of the answer at most: 1 to 10,000, 1,000 unless it is said.
    #[schema(minimum = 1, maximum = 10000)]
    limit: Option<u32>,
}

/// Ask the tables of the metadata, as `cairn query`: `files`, `paths`, `inodes`, `dentries`,
/// `xattrs`, `contents`, `copies`. Nothing can be changed (admin: names of all files are there).
#[utoipa::path(post, path = "/api/query", tag = "files", request_body = SqlRequest, responses((status = 200, body = Found)))]
pub(super) async fn query(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    JsonBody(SqlRequest { sql, limit }): JsonBody<SqlRequest>,
) -> Result<Json<Found>, Problem> {
    caller.need(Role::Admin)?;
    let limit = limit.unwrap_or(SQL_ROWS);
    if !(1..=SQL_ROWS_MOST).contains(&limit) {
        return Err(Problem::new(ProblemCode::Usage, format!("limit is 1 to {SQL_ROWS_MOST}")));
    }
    provider.get(Command::Query { sql, limit, seconds: TIMEOUT_S }).await.map(Json)
}
