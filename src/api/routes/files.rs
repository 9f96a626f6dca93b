//! Routes that list, download, upload and remove files.
//!
//! Downloads are delegated to the gateway's file router for the caller's level of access, which
//! handles ranges and CAR archives. Uploads stream into the volume and appear atomically. A client
//! can make a replacement or a deletion conditional with `If-Match`.
//!
//! A query's `_path` field only validates and documents that parameter. The handlers take its value
//! from [`VolumePath`], because a path need not be UTF-8.

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::header::{ACCEPT, ETAG, IF_MATCH, LOCATION};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use cairnfs_volume::protocol::handler::Expected;
use cairnfs_volume::protocol::operations::files::{FileListing, ListFiles};
use cairnfs_volume::protocol::operations::http::{CheckRemoval, RemovalPreview};
use cairnfs_volume::protocol::operations::info::{GetInfo, Info};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use tower::ServiceExt as _;
use utoipa::IntoParams;

use super::types::{ProviderState, page_size};
use crate::api::auth::{Caller, Role};
use crate::api::error::{Problem, ProblemCode, usage};
use crate::api::extract::{QueryParams, VolumePath};
use crate::api::receive::{form, receive, write_all};
use crate::api::unknown_input::UnusedParameters;

/// Maximum size of an error body read from the file router.
const MAX_ERROR_BODY_BYTES: usize = 64 << 10;

/// The path to describe.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct InfoParams {
    /// Path relative to the volume root.
    #[serde(rename = "path")]
    _path: String,
}

/// Get the CID, size, policy and copies of a file or directory.
#[utoipa::path(get, path = "/api/info", tag = "files", params(InfoParams), responses((status = 200, body = Info)))]
pub(super) async fn info(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    QueryParams(_): QueryParams<InfoParams>,
    VolumePath(path): VolumePath,
) -> Result<Json<Info>, Problem> {
    provider.call_as(&caller, GetInfo { path: path.unwrap_or_default() }).await.map(Json)
}

/// The directory, search term and page to list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct TreeParams {
    /// Directory relative to the volume root (default: the root).
    #[serde(rename = "path")]
    _path: Option<String>,
    /// Search recursively for names that contain this text, ignoring case.
    name: Option<String>,
    /// Maximum number of entries: 1 to 1000 (default: 100).
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u16>,
    /// Cursor: `next` of the previous page.
    after: Option<String>,
}

/// List a directory, with the copies of each entry. A page of search results may be empty even
/// though more pages follow.
#[utoipa::path(get, path = "/api/tree", tag = "files", params(TreeParams), responses((status = 200, body = FileListing)))]
pub(super) async fn tree(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    VolumePath(path): VolumePath,
    QueryParams(TreeParams { name, limit, after, .. }): QueryParams<TreeParams>,
) -> Result<Json<FileListing>, Problem> {
    let limit = page_size(limit)?;
    let path = path.unwrap_or_default();
    provider.call_as(&caller, ListFiles { path, name, limit, after, order: None }).await.map(Json)
}

/// The body of an error response of the file router.
#[derive(Deserialize)]
struct FileRouterError {
    message: String,
}

/// Converts an error response of the file router to a [`Problem`].
async fn file_router_problem(response: Response) -> Problem {
    let status = response.status();
    let code = match status {
        StatusCode::BAD_REQUEST | StatusCode::NOT_ACCEPTABLE => ProblemCode::Usage,
        StatusCode::FORBIDDEN => ProblemCode::Forbidden,
        StatusCode::NOT_FOUND => ProblemCode::NotFound,
        StatusCode::SERVICE_UNAVAILABLE => ProblemCode::Ending,
        StatusCode::GATEWAY_TIMEOUT => ProblemCode::Timeout,
        _ => ProblemCode::Failed,
    };

    let body = to_bytes(response.into_body(), MAX_ERROR_BODY_BYTES).await.unwrap_or_default();
    let message = serde_json::from_slice(&body).ok().map(|body: FileRouterError| body.message);
    let problem = Problem::new(code, message.as_deref().unwrap_or("cannot read the file"));
    match code {
        ProblemCode::Forbidden => {
            problem.hint("only admins can read files that are not world-readable (chmod go+rX)")
        }
        ProblemCode::NotFound => problem.hint("GET /api/files/ lists the root"),
        _ => problem,
    }
}

/// Options for a download or a directory listing.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[into_params(parameter_in = Query)]
pub(super) struct DownloadParams {
    /// `car` for a CAR archive, `raw` for the root block, or `json` for a directory listing
    /// (default: the file's bytes, or the listing).
    format: Option<String>,
    /// Cursor of a directory listing, from `next` of the previous page.
    after: Option<String>,
    /// With `format=car`: `all` (default), `entity` or `block`, as in the trustless gateway API.
    dag_scope: Option<String>,
    /// With `format=car`: only the blocks of the byte range `FROM:TO`.
    entity_bytes: Option<String>,
    /// With `format=car`: `y` repeats duplicate blocks, and `n` (default) omits them.
    car_dups: Option<String>,
}

impl DownloadParams {
    /// Returns the given parameters that have no effect on a response of this kind.
    fn unused(&self, kind: ResourceKind) -> UnusedParameters {
        let format = self.format.as_deref();
        let is_car = kind != ResourceKind::Info && format == Some("car");
        let is_listing = kind == ResourceKind::Listing && matches!(format, None | Some("json"));

        // A byte range implies `dag-scope=entity`.
        let uses_scope = self.entity_bytes.is_none() || self.dag_scope.as_deref() == Some("entity");
        let uses_dups = matches!(self.car_dups.as_deref(), Some("y" | "n"));
        let mut unused = Vec::new();
        if format.is_some() && kind == ResourceKind::Info && format != Some("json") {
            unused.push("format");
        }
        if self.after.is_some() && !is_listing {
            unused.push("after");
        }
        if self.dag_scope.is_some() && !(is_car && uses_scope) {
            unused.push("dag-scope");
        }
        if self.entity_bytes.is_some() && !is_car {
            unused.push("entity-bytes");
        }
        if self.car_dups.is_some() && !(is_car && uses_dups) {
            unused.push("car-dups");
        }
        UnusedParameters(unused)
    }
}

/// The kind of resource that a download path names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResourceKind {
    /// A file.
    Content,
    /// A directory.
    Listing,
    /// The description of a path, requested as `PATH/info`.
    Info,
}

/// Returns `PATH` if the request names `PATH/info`.
fn info_subject(uri: &Uri) -> Option<Vec<u8>> {
    let encoded = uri.path().strip_prefix("/api/files/")?.strip_suffix("/info")?;
    Some(percent_decode_str(encoded).collect())
}

/// Returns `uri` without the `/api` prefix, which the file router does not have.
fn file_router_uri(uri: &Uri) -> Result<Uri, Problem> {
    let path_and_query = uri.path_and_query().map_or("/", |target| target.as_str());
    let stripped = path_and_query.strip_prefix("/api").unwrap_or(path_and_query);
    stripped.parse().map_err(|error| usage(format!("{stripped}: {error}")))
}

/// Download a file (`Range` is supported) or list a directory. Listings have up to 1,000 entries,
/// and `next` is the query for the next page. `format=car` or `raw` returns blocks. Operators can
/// read world-readable files, admins all files. `PATH/info` is equivalent to `/api/info?path=PATH`
/// unless a file has that name.
#[utoipa::path(get, path = "/api/files/{*path}", tag = "files", params(("path" = String, Path, description = "Path relative to the volume root"), DownloadParams), responses((status = 200, description = "The file, its blocks, or a directory listing", content((Vec<u8> = "application/octet-stream"), (Vec<u8> = "application/vnd.ipld.car"), (Vec<u8> = "application/vnd.ipld.raw"), (Value = "application/json"), (Vec<u8> = "*/*"))), (status = 206, description = "The requested byte range")))]
pub(super) async fn get(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    QueryParams(params): QueryParams<DownloadParams>,
    mut request: Request,
) -> Result<Response, Problem> {
    caller.need(Role::Operator)?;
    let file_router = provider.files.router_for(caller.access());
    let info_path = info_subject(request.uri());
    *request.uri_mut() = file_router_uri(request.uri())?;

    // Request JSON directory listings; `format=` still selects blocks.
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static("application/json"));

    // The router is infallible: errors are returned as responses.
    let Ok(response) = file_router.oneshot(request).await;
    if response.status() == StatusCode::NOT_FOUND
        && let Some(path) = info_path
    {
        let info = provider.call_as(&caller, GetInfo { path }).await?;
        return Ok((Extension(params.unused(ResourceKind::Info)), Json(info)).into_response());
    }

    // A 416 passes through unchanged, because its `Content-Range` tells the client the file's size.
    let is_error = response.status().is_client_error() || response.status().is_server_error();
    if is_error && response.status() != StatusCode::RANGE_NOT_SATISFIABLE {
        return Err(file_router_problem(response).await);
    }

    // Only a file has an entity tag.
    let has_tag = response.headers().contains_key(ETAG);
    let kind = if has_tag { ResourceKind::Content } else { ResourceKind::Listing };
    Ok((Extension(params.unused(kind)), response).into_response())
}

/// List the root directory.
#[utoipa::path(get, path = "/api/files/", tag = "files", params(DownloadParams), responses((status = 200, description = "The listing, or the blocks of the tree", content((Value = "application/json"), (Vec<u8> = "application/vnd.ipld.car"), (Vec<u8> = "application/vnd.ipld.raw")))))]
pub(super) async fn root(
    state: ProviderState,
    caller: Extension<Caller>,
    params: QueryParams<DownloadParams>,
    request: Request,
) -> Result<Response, Problem> {
    get(state, caller, params, request).await
}

/// Returns the request's path relative to the volume root. Names need not be UTF-8.
fn volume_path(uri: &Uri) -> Vec<u8> {
    percent_decode_str(uri.path().strip_prefix("/api/files/").unwrap_or_default()).collect()
}

/// Options for an upload.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct PutParams {
    /// `car` to unpack the body as a CAR archive (default: store it as a file).
    format: Option<String>,
    /// Replace an existing file unconditionally.
    replace: Option<bool>,
}

/// Returns the precondition in `If-Match` (RFC 9110, 13.1.1), or `default` if the header is absent.
pub(crate) fn precondition(headers: &HeaderMap, default: Expected) -> Result<Expected, Problem> {
    let mut tags = Vec::new();
    for value in headers.get_all(IF_MATCH) {
        let value = value
            .to_str()
            .map_err(|error| Problem::new(ProblemCode::Usage, format!("If-Match: {error}")))?;
        // Cairn's entity tags never contain a comma.
        tags.extend(value.split(',').map(|tag| tag.trim().to_owned()));
    }

    Ok(match tags.as_slice() {
        [] => default,
        [any] if any == "*" => Expected::Something,
        _ => Expected::Tagged(tags),
    })
}

/// Upload a file or unpack a CAR archive atomically. Responds once its policy's durability level is
/// met (admin). An existing file is replaced only with `replace`, or if `If-Match` has its `ETag`.
#[utoipa::path(put, path = "/api/files/{*path}", tag = "files", params(("path" = String, Path, description = "Path relative to the volume root"), PutParams), request_body(content = Vec<u8>, content_type = "application/octet-stream"), responses((status = 201, description = "The file was created", body = Info), (status = 200, description = "An existing file was replaced", body = Info)))]
pub(super) async fn put(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    QueryParams(PutParams { format, replace }): QueryParams<PutParams>,
    headers: HeaderMap,
    uri: Uri,
    body: Body,
) -> Result<Response, Problem> {
    caller.need(Role::Admin)?;
    let is_archive = format.is_some();
    if format.is_some_and(|format| format != "car") {
        return Err(Problem::new(ProblemCode::Usage, "format must be car or omitted"));
    }

    let default = if replace == Some(true) { Expected::Whatever } else { Expected::Nothing };
    let expected = precondition(&headers, default)?;
    if is_archive && expected != Expected::Nothing {
        return Err(Problem::new(ProblemCode::Usage, "an import cannot overwrite; use a new path"));
    }

    let path = volume_path(&uri);
    let handler = provider.handler();
    if is_archive {
        // An archive can set file owners.
        caller.need_all_files()?;
    }

    let access = caller.access();
    let transfer = receive(&provider, body.into_data_stream(), move |chunks| {
        let upload = if is_archive {
            handler.unpack(&path)
        } else {
            handler.upload(&path, expected, &access)
        };
        write_all(upload?, chunks)
    });
    let written = transfer.await?;

    let location =
        HeaderValue::from_str(uri.path()).unwrap_or(HeaderValue::from_static("/api/files/"));
    let status = if written.is_new { StatusCode::CREATED } else { StatusCode::OK };
    let mut response = (status, [(LOCATION, location)], Json(written.info)).into_response();
    if let Some(tag) = written.tag.and_then(|tag| tag.parse().ok()) {
        response.headers_mut().insert(ETAG, tag);
    }
    Ok(response)
}

/// Options for a multipart upload.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct FormUploadParams {
    /// Replace existing files unconditionally.
    replace: Option<bool>,
}

/// Upload the files of a multipart form to a directory, each atomically. Responds once their
/// policy's durability level is met (admin).
#[utoipa::path(post, path = "/api/files/{*path}", tag = "files", params(("path" = String, Path, description = "Directory path relative to the volume root"), FormUploadParams), request_body(content = Vec<u8>, content_type = "multipart/form-data"), responses((status = 201, description = "The files were uploaded", body = Vec<Info>)))]
pub(super) async fn add(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    QueryParams(FormUploadParams { replace }): QueryParams<FormUploadParams>,
    headers: HeaderMap,
    uri: Uri,
    body: Body,
) -> Result<(StatusCode, Json<Vec<Info>>), Problem> {
    caller.need(Role::Admin)?;
    if headers.contains_key(IF_MATCH) {
        return Err(usage("If-Match does not apply to a form; PUT each file with its own ETag"));
    }
    let expected = if replace == Some(true) { Expected::Whatever } else { Expected::Nothing };
    let added =
        form(&provider, &volume_path(&uri), &caller.access(), &expected, &headers, body).await?;
    Ok((StatusCode::CREATED, Json(added)))
}

/// Upload the files of a multipart form to the root directory (admin).
#[utoipa::path(post, path = "/api/files/", tag = "files", params(FormUploadParams), request_body(content = Vec<u8>, content_type = "multipart/form-data"), responses((status = 201, description = "The files were uploaded", body = Vec<Info>)))]
pub(super) async fn add_to_root(
    state: ProviderState,
    caller: Extension<Caller>,
    params: QueryParams<FormUploadParams>,
    headers: HeaderMap,
    uri: Uri,
    body: Body,
) -> Result<(StatusCode, Json<Vec<Info>>), Problem> {
    add(state, caller, params, headers, uri, body).await
}

/// Options for deleting a file.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct DeleteParams {
    /// Run the checks and describe the path, but do not delete it.
    dry_run: Option<bool>,
}

/// Delete a file or an empty directory (admin). With `If-Match`, its `ETag` must match.
#[utoipa::path(delete, path = "/api/files/{*path}", tag = "files", params(("path" = String, Path, description = "Path relative to the volume root"), DeleteParams), responses((status = 204, description = "The path was deleted"), (status = 200, description = "The dry run passed", body = RemovalPreview)))]
pub(super) async fn remove(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    QueryParams(DeleteParams { dry_run }): QueryParams<DeleteParams>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    caller.need(Role::Admin)?;
    let path = volume_path(&uri);
    let expected = precondition(&headers, Expected::Whatever)?;
    if dry_run == Some(true) {
        let preview = provider.call(CheckRemoval { path, expected, user: caller.user }).await?;
        return Ok(Json(preview).into_response());
    }

    let handler = provider.handler();
    let access = caller.access();
    let removal = tokio::task::spawn_blocking(move || handler.remove(&path, &expected, &access));
    match removal.await {
        Ok(Ok(())) => Ok(StatusCode::NO_CONTENT.into_response()),
        Ok(Err(failure)) => Err(failure.into()),
        Err(join_error) => Err(Problem::new(ProblemCode::Failed, join_error.to_string())),
    }
}
