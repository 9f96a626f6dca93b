//! Routes that list, add, run and delete schedules.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use cairnfs_archive::backup::schedule::ScheduleSpec;
use cairnfs_volume::protocol::operations::schedule::{
    ListSchedules, RemoveSchedule, RemovedSchedule, RunSchedule, ScheduleRun, ScheduleStatus,
    Schedules, SetSchedule,
};

use crate::api::change::ChangeRequest;
use crate::api::error::{Problem, usage};
use crate::api::extract::{JsonBody, PathParam};
use crate::api::jobs::Job;
use crate::api::routes::types::{JsonResult, ProviderState};

/// List the schedules with their progress and history.
#[utoipa::path(get, path = "/api/schedules", tag = "backup", responses((status = 200, body = Schedules)))]
pub(crate) async fn list(State(provider): ProviderState) -> JsonResult<Schedules> {
    provider.call(ListSchedules {}).await.map(Json)
}

/// Add or replace a schedule (admin).
///
/// Its target must be in `backup.folders`, or be that of another schedule, whose keys it then gets.
#[utoipa::path(put, path = "/api/schedules/{name}", tag = "backup", params(("name" = String, Path, description = "Schedule name")), request_body = ScheduleSpec, responses((status = 200, body = ScheduleStatus), (status = 202, body = Job)))]
pub(crate) async fn set(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(name): PathParam,
    JsonBody(schedule): JsonBody<ScheduleSpec>,
) -> Result<Response, Problem> {
    if schedule.name != name {
        return Err(usage("name: it differs from the one in the URL"));
    }
    let request = SetSchedule { schedule, replace: true };
    change.submit(&provider, request).await
}

/// Delete a schedule, but not its snapshots or backups (admin).
#[utoipa::path(delete, path = "/api/schedules/{name}", tag = "backup", params(("name" = String, Path, description = "Schedule name")), responses((status = 200, body = RemovedSchedule), (status = 202, body = Job)))]
pub(crate) async fn remove(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(name): PathParam,
) -> Result<Response, Problem> {
    change.submit(&provider, RemoveSchedule { name }).await
}

/// Run a schedule now (operator).
#[utoipa::path(post, path = "/api/schedules/{name}/run", tag = "backup", params(("name" = String, Path, description = "Schedule name")), responses((status = 200, body = ScheduleRun), (status = 202, body = Job)))]
pub(crate) async fn run(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(name): PathParam,
) -> Result<Response, Problem> {
    change.submit(&provider, RunSchedule { name }).await
}
