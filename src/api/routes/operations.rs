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
use crate::protocol::pins::What;
use crate::protocol::released::command::Command;
use crate::protocol::released::pins::{PinCommand, QueueCommand};

/// What is to be done with the volume. Paths are from its root.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(tag = "operation", rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Operation {
    /// Make missing copies now (operator).
    Heal {
        /// Only of contents with a copy there.
        backend: Option<String>,
        /// Only below it.
        path: Option<String>,
        /// The job ends when all is healed, or nothing more can be.
        #[serde(default)]
        wait: bool,
    },
    /// Read copies back and hash them; bad ones are repaired (operator).
    Scrub {
        /// Only there.
        backend: Option<String>,
        /// Only below it.
        path: Option<String>,
        /// Presence of all, and some of the bytes.
        #[serde(default)]
        audit: bool,
        /// Not those that were found good in the last so many seconds.
        older_than_s: Option<u64>,
    },
    /// Give up copies that are more than their policies let stay (operator).
    Trim {
        /// The job ends when all is done, or nothing more can be.
        #[serde(default)]
        wait: bool,
    },
    /// Send nothing more, to any backend or to one (operator).
    Pause {
        /// Only there.
        backend: Option<String>,
    },
    /// Go on (operator).
    Resume {
        /// Only there.
        backend: Option<String>,
    },
    /// Write a checkpoint of the metadata now (operator).
    Checkpoint {},
    /// Say what the loss of backends would mean; nothing is changed (operator).
    SimulateLoss {
        /// Those that are lost at once; `local` is the volume's own store.
        backends: Vec<String>,
    },
    /// Count files by directory, and by how safe they are and since when that is proven (operator).
    Map {
        /// The directory; left out: the root.
        path: Option<String>,
    },
    /// Move copies from fuller backends to emptier ones (admin).
    Rebalance {
        /// Only say what would move.
        #[serde(default)]
        dry_run: bool,
        /// End it.
        #[serde(default)]
        stop: bool,
    },
    /// Move copies from one backend to another (admin).
    Migrate {
        /// The backend that they leave.
        from: String,
        /// The one that they go to.
        to: String,
        /// Only of files below it.
        path: Option<String>,
        /// Only say what would move.
        #[serde(default)]
        dry_run: bool,
        /// End it.
        #[serde(default)]
        stop: bool,
    },
}

impl Operation {
    /// Who may, how it is called, and what it is to the daemon.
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

/// Heal, scrub, trim, pause, resume, checkpoint, simulate a loss, map, rebalance, migrate.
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
