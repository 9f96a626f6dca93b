//! The route for maintenance operations such as heal, scrub and migrate.
//!
//! One route serves them all. The `operation` field of the body selects an [`Operation`], which
//! decides the request that runs as a job.

use axum::extract::State;
use axum::response::Response;
use cairnfs_volume::protocol::operations::backend::heal::{Heal, SimulateLoss, Trim};
use cairnfs_volume::protocol::operations::backend::migration::{Migrate, Rebalance};
use cairnfs_volume::protocol::operations::maintenance::WriteCheckpoint;
use cairnfs_volume::protocol::operations::pins::{MapPins, VerifyPins, What};
use cairnfs_volume::protocol::operations::queue::{PauseQueue, ResumeQueue};
use serde::Deserialize;
use utoipa::ToSchema;

use super::types::ProviderState;
use crate::api::action::{Action, IntoAction};
use crate::api::change::ChangeRequest;
use crate::api::error::Problem;
use crate::api::extract::JsonBody;
use crate::api::jobs::Job;
use crate::api::quantity::Quantity;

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
        /// Also upload the files that an earlier release left without a copy off this machine.
        /// Cannot be combined with `backend` or `path`.
        #[serde(default)]
        off_machine: bool,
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
        /// Skip copies verified within this period, in seconds or with a unit.
        older_than_s: Option<Quantity>,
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
    /// Validates the fields and converts them to the request of the operation.
    fn into_request(self) -> Result<Action, Problem> {
        let path_bytes = |path: Option<String>| path.map(String::into_bytes);
        let action = match self {
            Self::Heal { backend, path, off_machine, wait } => {
                Heal { backend, path: path_bytes(path), wait, off_machine }.into_action()
            }
            Self::Scrub { backend, path, audit, older_than_s } => {
                let selectors = vec![What::Path(path_bytes(path).unwrap_or_default())];
                let older_s = older_than_s.map(|age| age.seconds("older_than_s")).transpose()?;
                VerifyPins { of: selectors, backend, audit, older_s, wait: true }.into_action()
            }
            Self::Trim { wait } => Trim { wait }.into_action(),
            Self::Pause { backend } => PauseQueue { backend }.into_action(),
            Self::Resume { backend } => ResumeQueue { backend }.into_action(),
            Self::Checkpoint {} => WriteCheckpoint { base: false, now: true }.into_action(),
            Self::SimulateLoss { backends } => SimulateLoss { ids: backends }.into_action(),
            Self::Map { path } => {
                MapPins { path: path_bytes(path).unwrap_or_default() }.into_action()
            }
            Self::Rebalance { dry_run, stop } => {
                Rebalance { wait: false, dry_run, stop }.into_action()
            }
            Self::Migrate { from, to, path, dry_run, stop } => {
                Migrate { from, to, path: path_bytes(path), wait: false, dry_run, stop }
                    .into_action()
            }
        };
        Ok(action?)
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
    change.submit(&provider, operation.into_request()?).await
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
            let message = heal.into_request().unwrap().message;
            assert_eq!(message.name(), "heal");
            let Heal { backend: sent_backend, path: sent_path, .. } = message.decode().unwrap();
            assert_eq!(sent_backend.as_deref(), backend);
            assert_eq!(sent_path.as_deref(), path.map(str::as_bytes));
        }
    }

    #[test]
    fn off_machine_heal_covers_the_whole_volume() {
        let heal = parse(json!({ "operation": "heal", "off_machine": true }));
        let Heal { off_machine, .. } = heal.into_request().unwrap().message.decode().unwrap();
        assert!(off_machine);

        let scoped = parse(json!({ "operation": "heal", "off_machine": true, "path": "docs" }));
        assert!(scoped.into_request().is_err());
    }
}
