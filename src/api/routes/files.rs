//! Routes that list, download, upload and remove files.

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::header::{ACCEPT, ETAG, IF_MATCH, LOCATION};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::Value;
use tower::ServiceExt as _;
use utoipa::IntoParams;

use super::types::{JsonResult, ProviderState};
use crate::api::auth::{Caller, Role};
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::{QueryParams, VolumePath};
use crate::api::receive::{form, receive, write_all};
use crate::protocol::files::Tree;
use crate::protocol::handler::Expected;
use crate::protocol::info::Info;
use crate::protocol::released::command::Command;

/// The longest refusal of the part that reads files.
const MAX_ERROR_BODY_BYTES: usize = 64 << 10;

/// Of what.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct InfoParams {
    /// From the volume's root.
    #[serde(rename = "path")]
    _path: String,
}

/// A file's or directory's CID, size, policy and copies.
#[utoipa::path(get, path = "/api/info", tag = "files", params(InfoParams), responses((status = 200, body = Info)))]
pub(super) async fn info(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    QueryParams(_): QueryParams<InfoParams>,
    VolumePath(path): VolumePath,
) -> JsonResult {
    provider.value_for(&caller, Command::Info { path: path.unwrap_or_default() }).await.map(Json)
}

/// Entries of a page, unless it is said how many.
const DEFAULT_PAGE_SIZE: u16 = 100;
/// And at most.
const MAX_PAGE_SIZE: u16 = 1000;

/// Which entries.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct TreeParams {
    /// A directory, from the volume's root; left out: the root.
    #[serde(rename = "path")]
    _path: Option<String>,
    /// All below it whose names have this, whatever the case.
    name: Option<String>,
    /// At most so many: 1 to 1000, 100 unless it is said.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u16>,
    /// `next` of the page before.
    after: Option<String>,
}

/// A page of a directory: each entry with its copies. Of a search it may be empty although more
/// follow.
#[utoipa::path(get, path = "/api/tree", tag = "files", params(TreeParams), responses((status = 200, body = Tree)))]
pub(super) async fn tree(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    VolumePath(path): VolumePath,
    QueryParams(TreeParams { name, limit, after, .. }): QueryParams<TreeParams>,
) -> JsonResult {
    let limit = limit.unwrap_or(DEFAULT_PAGE_SIZE);
    if !(1..=MAX_PAGE_SIZE).contains(&limit) {
        return Err(Problem::new(ProblemCode::Usage, format!("limit is 1 to {MAX_PAGE_SIZE}")));
    }
    let path = path.unwrap_or_default();
    provider.value_for(&caller, Command::List { path, name, limit, after }).await.map(Json)
}

/// What the part that reads files says when it refuses.
async fn problem(response: Response) -> Problem {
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
    let error_body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let problem = Problem::new(code, error_body["message"].as_str().unwrap_or("it cannot be read"));
    match code {
        ProblemCode::Forbidden => {
            problem.hint("an admin reads all files; others what others may read (chmod go+rX)")
        }
        ProblemCode::NotFound => problem.hint("GET /api/files/ lists the root"),
        _ => problem,
    }
}

/// A file, or a part of it (`Range`); of a directory 1,000 entries, `next` being the query of the
/// page after it. `format=car` and `raw` give its blocks (operator: what others may read; admin:
/// all). `PATH/info`, where nothing is called so, is what `/api/info?path=PATH` answers.
#[utoipa::path(get, path = "/api/files/{*path}", tag = "files", params(("path" = String, Path, description = "From the volume's root")), responses((status = 200, body = Vec<u8>, content_type = "application/octet-stream"), (status = 206, description = "The part")))]
pub(super) async fn get(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    mut request: Request,
) -> Result<Response, Problem> {
    caller.need(Role::Operator)?;
    let files = provider.files.of(caller.access());
    let of = request.uri().path().strip_prefix("/api/files/");
    let about = of.and_then(|path| path.strip_suffix("/info"));
    let about: Option<Vec<u8>> = about.map(|path| percent_decode_str(path).collect());
    let rest = request.uri().path_and_query().map_or("/", |rest| rest.as_str());
    let rest = rest.strip_prefix("/api").unwrap_or(rest).to_owned();
    let uri: Uri = rest
        .parse()
        .map_err(|error| Problem::new(ProblemCode::Usage, format!("{rest}: {error}")))?;
    *request.uri_mut() = uri;
    // Directories are answered as data; `format=` asks for blocks all the same.
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static("application/json"));
    // It cannot fail: refusals are answers.
    let Ok(response) = files.oneshot(request).await;
    if let Some(path) = about.filter(|_| response.status() == StatusCode::NOT_FOUND) {
        let about = provider.value_for(&caller, Command::Info { path }).await?;
        return Ok(Json(about).into_response());
    }
    let refused = response.status().is_client_error() || response.status().is_server_error();
    if refused && response.status() != StatusCode::RANGE_NOT_SATISFIABLE {
        return Err(problem(response).await);
    }
    Ok(response)
}

/// The root: the same as of any directory.
#[utoipa::path(get, path = "/api/files/", tag = "files", responses((status = 200, body = Value)))]
pub(super) async fn root(
    state: ProviderState,
    caller: Extension<Caller>,
    request: Request,
) -> Result<Response, Problem> {
    get(state, caller, request).await
}

/// From the volume's root; names may be no UTF-8.
fn path_of(uri: &Uri) -> Vec<u8> {
    percent_decode_str(uri.path().strip_prefix("/api/files/").unwrap_or_default()).collect()
}

/// What is sent.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct PutParams {
    /// `car`: an archive, of which a tree is made; left out: a file as it is.
    format: Option<String>,
    /// A file that stands there is replaced, whatever it is.
    replace: Option<bool>,
}

/// What `If-Match` (RFC 9110, 13.1.1) lets stand there; without it, `or`.
pub(crate) fn expected(headers: &HeaderMap, or: Expected) -> Result<Expected, Problem> {
    let mut tags = Vec::new();
    for value in headers.get_all(IF_MATCH) {
        let value = value
            .to_str()
            .map_err(|error| Problem::new(ProblemCode::Usage, format!("If-Match: {error}")))?;
        // Ours have no comma in them.
        tags.extend(value.split(',').map(|tag| tag.trim().to_owned()));
    }
    Ok(match tags.as_slice() {
        [] => or,
        [any] if any == "*" => Expected::Something,
        _ => Expected::Tagged(tags),
    })
}

/// Add a file, or the tree of a CAR archive, whole or not at all; answered when it has the copies
/// that its policy waits for (admin). A file that exists is replaced when `If-Match` has its
/// `ETag`, or with `replace`.
#[utoipa::path(put, path = "/api/files/{*path}", tag = "files", params(("path" = String, Path, description = "From the volume's root"), PutParams), request_body(content = Vec<u8>, content_type = "application/octet-stream"), responses((status = 201, description = "It is new", body = Info), (status = 200, description = "It replaces another one", body = Info)))]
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
        return Err(Problem::new(ProblemCode::Usage, "format is car, or left out"));
    }
    let replaced = if replace == Some(true) { Expected::Whatever } else { Expected::Nothing };
    let expected = expected(&headers, replaced)?;
    if is_archive && expected != Expected::Nothing {
        return Err(Problem::new(ProblemCode::Usage, "a tree replaces nothing: name a new path"));
    }
    let (path, handler) = (path_of(&uri), provider.handler());
    if is_archive {
        // It may bring owners with it.
        caller.need_all_files()?;
    }
    let access = caller.access();
    let written = receive(&provider, body.into_data_stream(), move |pieces| {
        let upload = if is_archive {
            handler.unpack(&path)
        } else {
            handler.upload(&path, expected, &access)
        };
        write_all(upload?, pieces)
    });
    let written = written.await?;
    let at = HeaderValue::from_str(uri.path()).unwrap_or(HeaderValue::from_static("/api/files/"));
    let status = if written.is_new { StatusCode::CREATED } else { StatusCode::OK };
    let mut response = (status, [(LOCATION, at)], Json(written.info)).into_response();
    if let Some(tag) = written.tag.and_then(|tag| tag.parse().ok()) {
        response.headers_mut().insert(ETAG, tag);
    }
    Ok(response)
}

/// What a form may replace.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct FormUploadParams {
    /// Files that stand there are replaced, whatever they are.
    replace: Option<bool>,
}

/// Add the files of a form to a directory, each whole or not at all; answered when they have the
/// copies that their policy waits for (admin).
#[utoipa::path(post, path = "/api/files/{*path}", tag = "files", params(("path" = String, Path, description = "A directory, from the volume's root"), FormUploadParams), request_body(content = Vec<u8>, content_type = "multipart/form-data"), responses((status = 201, description = "They are there", body = Vec<Info>)))]
pub(super) async fn add(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    QueryParams(FormUploadParams { replace }): QueryParams<FormUploadParams>,
    headers: HeaderMap,
    uri: Uri,
    body: Body,
) -> Result<(StatusCode, Json<Vec<Value>>), Problem> {
    caller.need(Role::Admin)?;
    let expected = if replace == Some(true) { Expected::Whatever } else { Expected::Nothing };
    let added =
        form(&provider, (&path_of(&uri), &caller.access()), &expected, &headers, body).await?;
    Ok((StatusCode::CREATED, Json(added)))
}

/// The same to the root.
#[utoipa::path(post, path = "/api/files/", tag = "files", params(FormUploadParams), request_body(content = Vec<u8>, content_type = "multipart/form-data"), responses((status = 201, description = "They are there", body = Vec<Info>)))]
pub(super) async fn add_to_root(
    state: ProviderState,
    caller: Extension<Caller>,
    params: QueryParams<FormUploadParams>,
    headers: HeaderMap,
    uri: Uri,
    body: Body,
) -> Result<(StatusCode, Json<Vec<Value>>), Problem> {
    add(state, caller, params, headers, uri, body).await
}

/// Remove a file or an empty directory (admin); with `If-Match` only while it has that `ETag`.
#[utoipa::path(delete, path = "/api/files/{*path}", tag = "files", params(("path" = String, Path, description = "From the volume's root")), responses((status = 204, description = "It is gone")))]
pub(super) async fn remove(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    uri: Uri,
) -> Result<StatusCode, Problem> {
    caller.need(Role::Admin)?;
    let (path, expected) = (path_of(&uri), expected(&headers, Expected::Whatever)?);
    let (handler, access) = (provider.handler(), caller.access());
    let removed =
        tokio::task::spawn_blocking(move || handler.remove(&path, &expected, &access)).await;
    removed.map_err(|cut| Problem::new(ProblemCode::Failed, cut.to_string()))??;
    Ok(StatusCode::NO_CONTENT)
}
