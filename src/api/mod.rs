//! The HTTP API and the dashboard of a running volume (`src/docs/reference/api.md`).
//!
//! `auth` identifies the caller, `routes` serves programs and `dashboard` serves browsers. Both
//! send commands through the [`Provider`] to the same [`Handler`] as the control socket, so each
//! operation has one implementation.

mod aliases;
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
mod quantity;
mod receive;
mod response_cache;
mod router;
mod routes;
mod tus;
mod unknown_input;

pub use self::auth::{Access, Auth, Caller, Role, SIGN_IN, Token, TokenCommand};
pub use self::error::{Problem, ProblemCode};
pub use self::extract::time_of;
pub use self::jobs::{Job, JobProgress, JobState};
pub use self::limits::{HISTORY_POINTS, MAX_SQL_ROWS, SQL_ROWS};
pub use self::provider::{Files, Provider, Site};
pub use self::router::router;
pub use crate::protocol::handler::{Expected, Handler, ProgressReport, Seen, Upload, Written};
pub use crate::protocol::operations::pin_requests::{
    NameMatch, PinRequest, PinRequests, RequestFilter, RequestState, WantedPin,
};
pub use crate::protocol::operations::pins::What;
pub use crate::protocol::released::command::Command;
pub use crate::protocol::released::pin_requests::RequestCommand;
pub use crate::protocol::released::pins::{PinCommand, QueueCommand};
pub use crate::protocol::released::snapshots::SnapshotCommand;
pub use crate::protocol::socket::{connect, serve};
pub use crate::types::error::{ErrorCode, Failure};
