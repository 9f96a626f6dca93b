//! How programs and people reach a running volume.
//!
//! `control`: the Unix socket of the command line. One request a connection, one JSON object a
//! line: `{"version":1,"request":..}` is answered by any number of `{"progress":..}` (or
//! `{"item":..}`, a stream) and one `{"ok":..}` or `{"error":..}`. The socket is in the volume's
//! folder, for its owner only.
//!
//! HTTP (`src/docs/api.md`): `door` asks who comes, `routes` are for programs, `dashboard` for
//! people. Both ask the [`Provider`], which gives the commands of the socket to the same
//! [`Handler`]: nothing is answered in two ways.

pub mod answers;
mod auth;
mod change;
mod control;
mod dashboard;
mod door;
mod error;
#[cfg(test)]
mod fuzz;
mod jobs;
mod linger;
mod news;
mod pins;
mod produce;
mod provider;
mod query;
mod rate;
mod receive;
mod requests;
mod routes;
mod shared;
mod snapshots;
mod uploads;
mod user_tokens;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::from_fn_with_state;

pub use self::auth::{Access, Auth, Caller, Role, SIGN_IN, Token, TokenCommand};
pub(crate) use self::control::connect_extension;
pub use self::control::{
    Command, ErrorCode, Expected, Failure, Handler, ProgressReport, Seen, Upload, Written, connect,
    connect_stream, serve,
};
pub use self::error::{Problem, ProblemCode};
pub use self::jobs::{Job, JobProgress, JobState};
pub use self::pins::{PinCommand, QueueCommand, What};
pub use self::provider::{Files, Provider, Site};
pub use self::query::time_of;
pub use self::requests::{
    NameMatch, PinRequest, PinRequests, RequestCommand, RequestFilter, RequestState, WantedPin,
};
pub use self::snapshots::SnapshotCommand;
pub(crate) use self::user_tokens::AsUser;

/// Points of a line over time, unless it is said how many.
pub const HISTORY_POINTS: u16 = 300;
/// Rows that answer a question, unless it is said how many.
pub const SQL_ROWS: u32 = 1000;
/// And at most.
pub const SQL_ROWS_MOST: u32 = 10_000;
/// The longest body of a request that is no file.
const BODY: usize = 1 << 20;

/// All that is answered over HTTP.
pub fn router(provider: Arc<Provider>) -> Router {
    let guard = from_fn_with_state(Arc::clone(&provider), door::guard);
    routes::router()
        .merge(dashboard::router())
        .fallback(dashboard::nothing)
        .method_not_allowed_fallback(routes::no_such_method)
        .layer(DefaultBodyLimit::max(BODY))
        .layer(guard)
        .with_state(provider)
}
