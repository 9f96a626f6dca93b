//! Routes that list, add, configure, test and remove backends.
//!
//! Reads are answered directly. A change is submitted as a job through [`ChangeRequest`], so its
//! route responds with the result, or with 202 and the job if that takes long. Fields marked "IPFS
//! Kit" exist for the clients of that API.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json};
use cairnfs_backends::BackendSpec;
use cairnfs_volume::protocol::operations::archive::{ExportBackend, NEWEST_CAR_VERSION};
use cairnfs_volume::protocol::operations::backend::membership::{
    AddBackend, AddedBackend, AdoptionReport, BackendTestReport, ImportBackend, RecoverBackend,
    RecoveredBackend, RemoveBackend, RemovedBackend, SetBackend, SetReadOnly, TestBackend,
};
use cairnfs_volume::protocol::operations::backend::migration::{DrainBackend, DrainReport};
use cairnfs_volume::protocol::operations::queue::{PauseQueue, ResumeQueue};
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use cairnfs_volume::protocol::operations::status::volume::Location;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::ipfs_kit::backend::BackendDescription;
use super::ipfs_kit::fields::check_action;
use super::types::{JsonResult, ProviderState};
use crate::api::action::IntoAction;
use crate::api::archive_body::archive;
use crate::api::auth::{Caller, Role};
use crate::api::change::ChangeRequest;
use crate::api::error::{Problem, ProblemCode, usage};
use crate::api::extract::{JsonBody, PathParam, QueryParams};
use crate::api::jobs::Job;

/// List all backends, starting with the local store.
#[utoipa::path(get, path = "/api/replication/backends", tag = "backends", responses((status = 200, body = Vec<Location>)))]
pub(super) async fn list(State(provider): ProviderState) -> JsonResult<Vec<Location>> {
    Ok(Json(provider.call(ListBackends {}).await?))
}

/// Add a backend and replicate missing copies to it (admin).
#[utoipa::path(post, path = "/api/replication/backends", tag = "backends", request_body = BackendDescription, responses((status = 200, body = AddedBackend), (status = 202, body = Job)))]
pub(super) async fn add(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(backend): JsonBody<BackendDescription>,
) -> Result<Response, Problem> {
    change.need(Role::Admin)?;
    let request = AddBackend { url: backend.validate(None)?.into_url()? };
    change.submit_with_success(&provider, request).await
}

/// Add a backend with this ID. Without an address, change the settings of an existing one (admin).
#[utoipa::path(post, path = "/api/replication/backends/{id}", tag = "backends", params(("id" = String, Path, description = "Backend ID")), request_body = BackendDescription, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn add_or_change(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(id): PathParam,
    JsonBody(backend): JsonBody<BackendDescription>,
) -> Result<Response, Problem> {
    change.need(Role::Admin)?;
    let backend = backend.validate(Some(id.clone()))?;
    if backend.url.is_none() && !backend.settings.is_empty() {
        let request = SetBackend { id, values: backend.settings };
        change.submit_with_success(&provider, request).await
    } else {
        let request = AddBackend { url: backend.into_url()? };
        change.submit_with_success(&provider, request).await
    }
}

/// Test and time write, read, list and delete operations on a backend before adding it (admin).
#[utoipa::path(post, path = "/api/replication/test-backend", tag = "backends", request_body = TestBackend, responses((status = 200, body = BackendTestReport), (status = 202, body = Job)))]
pub(super) async fn test_url(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(request): JsonBody<TestBackend>,
) -> Result<Response, Problem> {
    change.need(Role::Admin)?;
    BackendSpec::refuse_relative(&request.url).map_err(usage)?;
    change.submit(&provider, request).await
}

/// Get a backend.
#[utoipa::path(get, path = "/api/replication/backends/{id}", tag = "backends", params(("id" = String, Path, description = "Backend ID")), responses((status = 200, body = Location)))]
pub(super) async fn show(
    State(provider): ProviderState,
    PathParam(id): PathParam,
) -> JsonResult<Location> {
    let locations = provider.call(ListBackends {}).await?;
    let Some(location) = locations.into_iter().find(|location| location.id == id) else {
        return Err(Problem::new(ProblemCode::NotFound, format!("there is no backend `{id}`"))
            .hint("GET /api/replication/backends lists them"));
    };
    Ok(Json(location))
}

/// Changes to a backend. Set exactly one field; the others stay unchanged.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BackendSettings {
    /// Block writes and deletes. The backend's copies still count.
    read_only: Option<bool>,
    /// Pause uploads to the backend.
    paused: Option<bool>,
    /// URL settings to change, such as `tier` or `bandwidth`; an empty value removes the setting.
    settings: Option<BTreeMap<String, String>>,
    /// IPFS Kit: the settings to change. The address of a backend cannot be changed.
    backend_config: Option<BackendDescription>,
    /// IPFS Kit: `update`.
    action: Option<String>,
}

/// Change a backend's read-only state, paused state or settings (admin).
#[utoipa::path(put, path = "/api/replication/backends/{id}", tag = "backends", params(("id" = String, Path, description = "Backend ID")), request_body = BackendSettings, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn set(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(id): PathParam,
    JsonBody(settings): JsonBody<BackendSettings>,
) -> Result<Response, Problem> {
    change.need(Role::Admin)?;
    check_action(settings.action.as_deref(), &["update"])?;
    let values = match (settings.settings, settings.backend_config) {
        (values, None) => values,
        (Some(_), Some(_)) => return Err(usage("specify either settings or backend_config")),
        (None, Some(backend)) => {
            let backend = backend.validate(Some(id.clone()))?;
            if backend.url.is_some() {
                return Err(usage("the address of a backend cannot be changed")
                    .hint("add a backend at the new address, then drain this one"));
            }
            Some(backend.settings)
        }
    };

    // Each field is a separate operation, and a job runs only one.
    let request = match (settings.read_only, settings.paused, values) {
        (Some(read_only), None, None) => SetReadOnly { id, off: !read_only }.into_action()?,
        (None, Some(true), None) => PauseQueue { backend: Some(id) }.into_action()?,
        (None, Some(false), None) => ResumeQueue { backend: Some(id) }.into_action()?,
        (None, None, Some(values)) if !values.is_empty() => {
            SetBackend { id, values }.into_action()?
        }
        _ => {
            let text = "specify one of read_only, paused or settings";
            return Err(Problem::new(ProblemCode::Usage, text));
        }
    };
    change.submit_with_success(&provider, request).await
}

/// Options for removing a backend.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct RemoveBackendParams {
    /// Remove the backend even if data stored only there is lost.
    #[serde(default)]
    #[param(required = false)]
    force: bool,
}

/// Remove a backend; fails if it holds the last verified copy of any file (admin).
#[utoipa::path(delete, path = "/api/replication/backends/{id}", tag = "backends", params(("id" = String, Path, description = "Backend ID"), RemoveBackendParams), responses((status = 200, body = RemovedBackend), (status = 202, body = Job)))]
pub(super) async fn remove(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(id): PathParam,
    QueryParams(RemoveBackendParams { force }): QueryParams<RemoveBackendParams>,
) -> Result<Response, Problem> {
    let request = RemoveBackend { id, force };
    change.submit_with_success(&provider, request).await
}

/// Options for draining a backend.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Draining)]
pub(super) struct DrainRequest {
    /// Stop draining and return the backend to service.
    #[serde(default)]
    stop: bool,
}

/// Start or stop moving all copies off a backend (admin).
#[utoipa::path(post, path = "/api/replication/backends/{id}/drain", tag = "backends", params(("id" = String, Path, description = "Backend ID")), request_body = DrainRequest, responses((status = 200, body = DrainReport), (status = 202, body = Job)))]
pub(super) async fn drain(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(id): PathParam,
    JsonBody(DrainRequest { stop }): JsonBody<DrainRequest>,
) -> Result<Response, Problem> {
    let request = DrainBackend { id, stop, wait: false };
    change.submit(&provider, request).await
}

/// Return a backend to service: probe it now, clear its failures and verify its copies (operator).
#[utoipa::path(post, path = "/api/replication/backends/{id}/recover", tag = "backends", params(("id" = String, Path, description = "Backend ID")), responses((status = 200, body = RecoveredBackend), (status = 202, body = Job)))]
pub(super) async fn recover(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(id): PathParam,
) -> Result<Response, Problem> {
    let request = RecoverBackend { id, wait: false };
    change.submit(&provider, request).await
}

/// Options for adopting data that is already on a backend.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Importing)]
pub(super) struct BackendImportRequest {
    /// Report what would be adopted without changing anything.
    #[serde(default)]
    dry_run: bool,
}

/// Adopt the copies that are already on a backend, without uploading them again (admin).
#[utoipa::path(post, path = "/api/replication/backends/{id}/import", tag = "backends", params(("id" = String, Path, description = "Backend ID")), request_body = BackendImportRequest, responses((status = 200, body = AdoptionReport), (status = 202, body = Job)))]
pub(super) async fn import(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(id): PathParam,
    JsonBody(BackendImportRequest { dry_run }): JsonBody<BackendImportRequest>,
) -> Result<Response, Problem> {
    let request = ImportBackend { id, folder: None, dry_run };
    change.submit(&provider, request).await
}

fn newest_version() -> u8 {
    NEWEST_CAR_VERSION
}

/// Options for exporting a backend.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Exporting)]
pub(super) struct BackendExportRequest {
    /// CAR format version: 1, or 2 (includes an index).
    #[serde(default = "newest_version")]
    #[schema(minimum = 1, maximum = 2)]
    version: u8,
    /// IPFS Kit: must be `car`.
    export_format: Option<String>,
    /// IPFS Kit: `export`.
    action: Option<String>,
}

/// Export all content with a good copy on a backend as a CAR archive, keyed by CID (admin).
/// The ID `local` exports the local store.
#[utoipa::path(post, path = "/api/replication/backends/{id}/export", tag = "backends", params(("id" = String, Path, description = "Backend ID")), request_body = BackendExportRequest, responses((status = 200, body = Vec<u8>, content_type = "application/vnd.ipld.car")))]
pub(super) async fn export(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    PathParam(id): PathParam,
    JsonBody(body): JsonBody<BackendExportRequest>,
) -> Result<Response, Problem> {
    let BackendExportRequest { version, export_format, action } = body;
    caller.need_all_files()?;
    check_action(action.as_deref(), &["export"])?;
    if export_format.is_some_and(|format| format != "car") {
        return Err(usage("export_format must be `car`: an export contains the data, not a list")
            .hint("GET /api/replication/pins?backend=ID lists a backend's pins as JSON"));
    }
    archive(&provider, "backend", |fd| ExportBackend { id, fd, version }).await
}

/// Test and time write, read, list and delete operations on a backend (operator).
#[utoipa::path(post, path = "/api/replication/backends/{id}/test", tag = "backends", params(("id" = String, Path, description = "Backend ID")), responses((status = 200, body = BackendTestReport), (status = 202, body = Job)))]
pub(super) async fn test(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(id): PathParam,
) -> Result<Response, Problem> {
    if id == "local" {
        let text = "cannot test the local store as a backend; check it with `cairn fsck`";
        return Err(Problem::new(ProblemCode::Usage, text));
    }
    let Json(Location { url, .. }) = show(State(provider.clone()), PathParam(id)).await?;
    let request = TestBackend { url, make: false };
    change.submit(&provider, request).await
}
