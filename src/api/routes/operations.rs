//! The route for maintenance operations such as heal, scrub and migrate.

use axum::extract::State;
use axum::response::Response;
use serde::Deserialize;
use utoipa::ToSchema;

use super::types::ProviderState;
use crate::api::auth::Role;
use crate::api::change::ChangeRequest;
use crate::api::error::Problem;
use crate::api::extract::JsonBody;
use crate::api::jobs::Job;
use crate::protocol::operations::pins::What;
use crate::protocol::released::command::Command;
use crate::protocol::released::pins::{PinCommand, QueueCommand};

/// A maintenance operation. Paths are relative to the volume root.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(tag = "operation", rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Operation {
    /// Create missing copies now (operator).
    Heal {
        /// Heal only files with a copy on this backend. Cannot be combined with `path`.
        backend: Option<String>,
        /// Heal only files under this path.
        path: Option<String>,
        /// Keep the job running until healing finishes or can make no more progress.
        #[serde(default)]
        wait: bool,
    },
    /// Verify copies by reading and hashing them, and repair bad ones (operator).
    Scrub {
        /// Verify only the copies on this backend.
        backend: Option<String>,
        /// Verify only files under this path.
        path: Option<String>,
        /// Check that every block exists and read only a sample.
        #[serde(default)]
        audit: bool,
        /// Skip copies verified within this many seconds.
        older_than_s: Option<u64>,
    },
    /// Release copies in excess of their policy (operator).
    Trim {
        /// Keep the job running until trimming finishes or can make no more progress.
        #[serde(default)]
        wait: bool,
    },
    /// Pause uploads to all backends, or to one (operator).
    Pause {
        /// Pause only this backend.
        backend: Option<String>,
    },
    /// Resume paused uploads (operator).
    Resume {
        /// Resume only this backend.
        backend: Option<String>,
    },
    /// Write a metadata checkpoint now (operator).
    Checkpoint {},
    /// Report the impact of losing backends without changing anything (operator).
    SimulateLoss {
        /// Backends to treat as lost at the same time; `local` is the local store.
        backends: Vec<String>,
    },
    /// Count the files in each directory by replication state and verification age (operator).
    Map {
        /// Directory to map (default: the root).
        path: Option<String>,
    },
    /// Move copies from fuller backends to emptier ones (admin).
    Rebalance {
        /// Report what would move without moving it.
        #[serde(default)]
        dry_run: bool,
        /// Cancel the rebalance.
        #[serde(default)]
        stop: bool,
    },
    /// Move copies from one backend to another (admin).
    Migrate {
        /// ID of the source backend.
        from: String,
        /// ID of the destination backend.
        to: String,
        /// Move only files under this path.
        path: Option<String>,
        /// Report what would move without moving it.
        #[serde(default)]
        dry_run: bool,
        /// Cancel the migration.
        #[serde(default)]
        stop: bool,
    },
}

impl Operation {
    /// Returns the required role, the job description and the daemon command.
    fn command(self) -> (Role, &'static str, Command) {
        let bytes = |path: Option<String>| path.map(String::into_bytes);
        match self {
            Self::Heal { backend, path, wait } => {
                (Role::Operator, "heal", Command::Heal { backend, path: bytes(path), wait })
            }
            Self::Scrub { backend, path, audit, older_than_s } => {
                let of = vec![What::Path(bytes(path).unwrap_or_default())];
                let (older_s, wait) = (older_than_s, true);
                let pin = PinCommand::Verify { of, backend, audit, older_s, wait };
                (Role::Operator, "scrub", Command::Pin { pin })
            }
            Self::Trim { wait } => (Role::Operator, "trim", Command::Trim { wait }),
            Self::Pause { backend } => {
                let queue = QueueCommand::Pause { backend };
                (Role::Operator, "pause", Command::Queue { queue })
            }
            Self::Resume { backend } => {
                let queue = QueueCommand::Resume { backend };
                (Role::Operator, "resume", Command::Queue { queue })
            }
            Self::Checkpoint {} => {
                (Role::Operator, "checkpoint", Command::Checkpoint { base: false, now: true })
            }
            Self::SimulateLoss { backends } => {
                (Role::Operator, "simulate loss", Command::SimulateLoss { ids: backends })
            }
            Self::Map { path } => {
                let pin = PinCommand::Map { path: bytes(path).unwrap_or_default() };
                (Role::Operator, "map", Command::Pin { pin })
            }
            Self::Rebalance { dry_run, stop } => {
                let command = Command::BackendRebalance { wait: false, dry_run, stop };
                (Role::Admin, "rebalance", command)
            }
            Self::Migrate { from, to, path, dry_run, stop } => {
                let (path, wait) = (bytes(path), false);
                (Role::Admin, "migrate", Command::Migrate { from, to, path, wait, dry_run, stop })
            }
        }
    }
}

/// Run an operation: heal, scrub, trim, pause, resume, checkpoint, simulate a loss, map, rebalance
/// or migrate.
#[utoipa::path(post, path = "/api/replication/operation", tag = "replication", request_body = Operation, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn operate(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(operation): JsonBody<Operation>,
) -> Result<Response, Problem> {
    let (role, what, command) = operation.command();
    change.submit(&provider, role, (what, command)).await
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(body: Value) -> Operation {
        serde_json::from_value(body).unwrap()
    }

    #[test]
    fn heal_forwards_its_scope() {
        for (backend, path) in [(None, None), (Some("b"), None), (Some("b"), Some("docs"))] {
            let heal = parse(json!({ "operation": "heal", "backend": backend, "path": path }));
            let Command::Heal { backend: sent_backend, path: sent_path, .. } = heal.command().2
            else {
                panic!("expected a heal command");
            };
            assert_eq!(sent_backend.as_deref(), backend);
            assert_eq!(sent_path.as_deref(), path.map(str::as_bytes));
        }
    }
}
