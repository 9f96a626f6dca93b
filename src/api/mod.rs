//! The HTTP API and the dashboard of a running volume (`src/docs/reference/api.md`).
//!
//! `auth` identifies the caller, `routes` serves programs and `dashboard` serves browsers. Both
//! send commands through the [`Provider`] to the same [`Handler`] as the control socket, so each
//! operation has one implementation.

mod action;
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

pub use cairnfs_base::types::error::{ErrorCode, Failure};
pub use cairnfs_volume::protocol::auth::Role;
pub use cairnfs_volume::protocol::handler::ProgressReport;
pub use cairnfs_volume::protocol::operations::pin_requests::{
    NameMatch, RequestFilter, RequestState, WantedPin,
};
pub use cairnfs_volume::protocol::operations::pins::What;
pub use cairnfs_volume::protocol::released::command::Command;
pub use cairnfs_volume::protocol::released::pin_requests::RequestCommand;
pub use cairnfs_volume::protocol::released::pins::{PinCommand, QueueCommand};
pub use cairnfs_volume::protocol::released::snapshots::SnapshotCommand;
pub use cairnfs_volume::protocol::released::tokens::TokenCommand;
pub use cairnfs_volume::protocol::socket::connect;

pub(crate) use self::auth::{Auth, SIGN_IN, Token};
pub(crate) use self::limits::{HISTORY_POINTS, MAX_SQL_ROWS, SQL_ROWS};
pub(crate) use self::provider::{Files, Provider, Site};
pub(crate) use self::router::router;
