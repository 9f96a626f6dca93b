//! The route for consistency checks.

use axum::extract::State;
use axum::response::Response;
use cairnfs_volume::protocol::operations::maintenance::{Fsck, FsckReport};
use serde::Deserialize;
use utoipa::ToSchema;

use crate::api::auth::Role;
use crate::api::change::ChangeRequest;
use crate::api::error::{Problem, usage};
use crate::api::extract::JsonBody;
use crate::api::jobs::Job;
use crate::api::routes::types::ProviderState;

/// Options for a consistency check.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct FsckRequest {
    /// Rehash every block in the local store.
    #[serde(default)]
    deep: bool,
    /// Must be false: a volume cannot be repaired while it is being served.
    #[serde(default)]
    repair: bool,
}

/// Check the metadata, local blocks and checkpoints (operator). If the check finds problems, the
/// response is a `damaged` error that lists them.
#[utoipa::path(post, path = "/api/fsck", tag = "maintenance", request_body = FsckRequest, responses((status = 200, body = FsckReport), (status = 202, body = Job)))]
pub(crate) async fn check(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(FsckRequest { deep, repair }): JsonBody<FsckRequest>,
) -> Result<Response, Problem> {
    if repair {
        return Err(usage("cannot repair a volume while it is being served")
            .hint("unmount the volume, then run `cairn fsck --repair`"));
    }
    change.submit(&provider, Role::Operator, "check the volume", Fsck { repair, deep }).await
}
