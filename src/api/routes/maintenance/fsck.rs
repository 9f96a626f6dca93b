//! The route for consistency checks.

use axum::extract::State;
use axum::response::Response;
use cairnfs_volume::protocol::operations::maintenance::{Fsck, FsckReport};

use crate::api::change::ChangeRequest;
use crate::api::error::{Problem, usage};
use crate::api::extract::JsonBody;
use crate::api::jobs::Job;
use crate::api::routes::types::ProviderState;

/// Check the metadata, local blocks and checkpoints (operator). If the check finds problems, the
/// response is a `damaged` error that lists them.
#[utoipa::path(post, path = "/api/fsck", tag = "maintenance", request_body = Fsck, responses((status = 200, body = FsckReport), (status = 202, body = Job)))]
pub(crate) async fn check(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(request): JsonBody<Fsck>,
) -> Result<Response, Problem> {
    if request.repair {
        return Err(usage("cannot repair a volume while it is being served")
            .hint("unmount the volume, then run `cairn fsck --repair`"));
    }
    change.submit(&provider, request).await
}
