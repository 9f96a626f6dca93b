//! Routes that export and import CAR archives, the IPFS format for a set of blocks.

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use cairnfs_volume::protocol::operations::archive::MetadataLayout;
use cairnfs_volume::protocol::operations::info::Info;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::types::ProviderState;
use crate::api::archive_body::export_path;
use crate::api::auth::Caller;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::{JsonBody, QueryParams, VolumePath};
use crate::api::receive::{receive, write_all};

/// The path to export and the archive options.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Exported)]
pub(super) struct ExportRequest {
    /// File or directory, relative to the volume root.
    #[serde(default)]
    path: String,
    /// CAR format version: 1, or 2 (includes an index). The default is 1, or 2 with `metadata`.
    #[schema(minimum = 1, maximum = 2)]
    version: Option<u8>,
    /// Write only names and data, without modes, owners, times, attributes and hard links.
    #[serde(default)]
    plain: bool,
    /// `true` puts that metadata under a second root, and `false` is the same as `plain`.
    metadata: Option<bool>,
}

impl ExportRequest {
    fn layout(&self) -> Result<MetadataLayout, Problem> {
        match (self.plain, self.metadata) {
            (false, None) => Ok(MetadataLayout::Leading),
            (false, Some(true)) => Ok(MetadataLayout::SecondRoot),
            (true, None) | (_, Some(false)) => Ok(MetadataLayout::Omitted),
            (true, Some(true)) => {
                Err(Problem::new(ProblemCode::Usage, "give either plain or metadata, not both"))
            }
        }
    }
}

/// Export a file or directory as a CAR archive, like `cairn export` (admin).
#[utoipa::path(post, path = "/api/car/export", tag = "files", request_body = ExportRequest, responses((status = 200, body = Vec<u8>, content_type = "application/vnd.ipld.car")))]
pub(super) async fn export(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    JsonBody(request): JsonBody<ExportRequest>,
) -> Result<Response, Problem> {
    caller.need_all_files()?;
    let layout = request.layout()?;
    let ExportRequest { path, version, .. } = request;
    export_path(&provider, path.into_bytes(), layout, version).await
}

/// The destination of an import.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ImportParams {
    /// Destination, relative to the volume root; must not exist.
    #[serde(rename = "path")]
    _path: String,
}

/// Import a CAR archive atomically. Responds once its policy's durability level is met (admin).
#[utoipa::path(post, path = "/api/car/import", tag = "files", params(ImportParams), request_body(content((Vec<u8> = "application/vnd.ipld.car"), (Vec<u8> = "application/octet-stream"))), responses((status = 201, description = "The archive was imported", body = Info)))]
pub(super) async fn import(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    // This only validates the query. `VolumePath` reads the path as bytes.
    QueryParams(_): QueryParams<ImportParams>,
    VolumePath(path): VolumePath,
    body: Body,
) -> Result<Response, Problem> {
    caller.need_all_files()?;
    let path = path.unwrap_or_default();
    let handler = provider.handler();
    let transfer = receive(&provider, body.into_data_stream(), move |chunks| {
        write_all(handler.unpack(&path)?, chunks)
    });
    let written = transfer.await?;
    Ok((StatusCode::CREATED, Json(written.info)).into_response())
}
