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
mod archive_body;
mod auth;
mod change;
mod dashboard;
mod drain_body;
mod error;
mod event_watch;
mod extract;
#[cfg(test)]
mod fuzz;
mod jobs;
mod limits;
mod provider;
mod receive;
mod response_cache;
mod routes;
mod tus;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::from_fn_with_state;

pub use self::auth::{Access, Auth, Caller, Role, SIGN_IN, Token, TokenCommand};
pub use self::error::{Problem, ProblemCode};
pub use self::extract::time_of;
pub use self::jobs::{Job, JobProgress, JobState};
pub use self::provider::{Files, Provider, Site};
pub(crate) use crate::protocol::auth::AsUser;
pub use crate::protocol::failure::{ErrorCode, Failure};
pub use crate::protocol::handler::{Expected, Handler, ProgressReport, Seen, Upload, Written};
pub use crate::protocol::pin_requests::{
    NameMatch, PinRequest, PinRequests, RequestFilter, RequestState, WantedPin,
};
pub use crate::protocol::pins::What;
pub use crate::protocol::released::command::Command;
pub use crate::protocol::released::pin_requests::RequestCommand;
pub use crate::protocol::released::pins::{PinCommand, QueueCommand};
pub use crate::protocol::released::snapshots::SnapshotCommand;
pub(crate) use crate::protocol::socket::connect_extension;
pub use crate::protocol::socket::{connect, connect_stream, serve};

pub use self::limits::{HISTORY_POINTS, SQL_ROWS, SQL_ROWS_MOST};
/// The longest body of a request that is no file.
const BODY: usize = 1 << 20;

/// All that is answered over HTTP.
pub fn router(provider: Arc<Provider>) -> Router {
    let guard = from_fn_with_state(Arc::clone(&provider), auth::middleware::guard);
    routes::router()
        .merge(dashboard::router())
        .fallback(dashboard::nothing)
        .method_not_allowed_fallback(routes::no_such_method)
        .layer(DefaultBodyLimit::max(BODY))
        .layer(guard)
        .with_state(provider)
}
