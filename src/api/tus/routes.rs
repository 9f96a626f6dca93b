//! Routes for tus 1.0.0 (tus.io/protocols/resumable-upload), with the creation,
//! creation-with-upload, expiration and termination extensions that its clients use.
//!
//! A client creates an upload with `POST` and sends its chunks with `PATCH`. After an interruption
//! it asks with `HEAD` for the offset at which to resume. The chunks are staged on disk, and the
//! last one creates the file in the volume.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, LOCATION};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use cairnfs_volume::protocol::handler::{Expected, Written};
use cid::multibase::Base;

use super::store::{UploadInfo, UploadProgress};
use crate::api::auth::{Access, Caller, Role};
use crate::api::error::{Problem, ProblemCode, usage};
use crate::api::extract::PathParam;
use crate::api::provider::Provider;
use crate::api::receive::{BodyEvent, receive};
use crate::api::routes::files::precondition;
use crate::api::routes::types::ProviderState;

const TUS_VERSION: &str = "1.0.0";
const TUS_RESUMABLE: HeaderName = HeaderName::from_static("tus-resumable");
const UPLOAD_OFFSET: HeaderName = HeaderName::from_static("upload-offset");
const UPLOAD_LENGTH: HeaderName = HeaderName::from_static("upload-length");
const UPLOAD_EXPIRES: HeaderName = HeaderName::from_static("upload-expires");
const CHUNK_MEDIA_TYPE: &str = "application/offset+octet-stream";

/// Applies the rules for all tus requests and responses. It must run before routing.
pub(crate) async fn follow_protocol(mut request: Request, next: Next) -> Response {
    let subpath = request.uri().path().strip_prefix("/api/uploads");
    let is_tus = subpath.is_some_and(|subpath| subpath.is_empty() || subpath.starts_with('/'));
    if !is_tus {
        return next.run(request).await;
    }

    // Only a POST is overridden, so that no safe request can turn into a change.
    if request.method() == Method::POST
        && let Some(method) = request.headers().get("x-http-method-override")
        && let Ok(method) = Method::from_bytes(method.as_bytes())
    {
        *request.method_mut() = method;
    }

    let mut response = next.run(request).await;
    response.headers_mut().insert(TUS_RESUMABLE, HeaderValue::from_static(TUS_VERSION));
    if response.status() == StatusCode::PRECONDITION_FAILED {
        response.headers_mut().insert("tus-version", HeaderValue::from_static(TUS_VERSION));
    }
    response
}

/// Fails unless the `Tus-Resumable` header names the supported version.
fn check_version(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.get(TUS_RESUMABLE).is_some_and(|version| version == TUS_VERSION) {
        return Ok(());
    }
    let text = format!("the Tus-Resumable header is missing or is not {TUS_VERSION}");
    // tus requires status 412 here, which is the status of `Changed`.
    Err(Problem::new(ProblemCode::Changed, text)
        .hint("use a tus 1.0 client, or upload the whole file with PUT /api/files/PATH"))
}

/// Parses a required header that holds a number of bytes.
fn byte_count(headers: &HeaderMap, name: &HeaderName) -> Result<u64, Problem> {
    let value = headers.get(name).and_then(|value| value.to_str().ok()?.parse().ok());
    value.ok_or_else(|| usage(format!("the {name} header is missing or is not a byte count")))
}

/// Returns the decoded value of `name` from `Upload-Metadata` (`name BASE64,name BASE64`).
fn metadata(headers: &HeaderMap, name: &str) -> Option<Vec<u8>> {
    let header = headers.get("upload-metadata")?.to_str().ok()?;
    let mut pairs = header.split(',').map(|pair| pair.trim().split_once(' ').unwrap_or((pair, "")));
    let (_, value) = pairs.find(|(key, _)| key.trim() == name)?;
    Base::Base64Pad.decode(value.trim()).ok()
}

/// Returns an empty response with the headers that every tus response has.
fn tus_response(status: StatusCode) -> Response {
    let mut response = status.into_response();
    let headers = response.headers_mut();
    headers.insert(TUS_RESUMABLE, HeaderValue::from_static(TUS_VERSION));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Like [`tus_response`], with the offset, length and expiry time of an upload.
fn progress_response(status: StatusCode, progress: &UploadProgress) -> Response {
    let mut response = tus_response(status);
    let headers = response.headers_mut();
    headers.insert(UPLOAD_OFFSET, progress.received.into());
    headers.insert(UPLOAD_LENGTH, progress.length.into());
    if let Ok(expires) = httpdate::fmt_http_date(progress.expires).parse() {
        headers.insert(UPLOAD_EXPIRES, expires);
    }
    response
}

/// The state of an upload after a chunk.
enum Appended {
    /// More chunks are needed.
    Partial,
    /// The chunk was the last, and the file is now in the volume.
    Complete { length: u64, written: Written },
}

/// Appends `body` at `offset` and finishes the upload if it is complete. Bytes received before
/// a disconnect are kept.
async fn append(
    provider: &Arc<Provider>,
    access: Access,
    id: String,
    offset: u64,
    body: Body,
) -> Result<Response, Problem> {
    let task_provider = Arc::clone(provider);
    let upload_id = id.clone();
    let appended = receive(provider, body.into_data_stream(), move |chunks| {
        let mut upload = task_provider.uploads.resume(&upload_id, offset)?;
        while let Some(BodyEvent::Data(data)) = chunks.blocking_recv() {
            upload.write(&data)?;
        }

        upload.sync()?;
        if !upload.is_complete() {
            return Ok(Appended::Partial);
        }

        let length = upload.received();
        let written = upload.finish(&*task_provider.handler(), &access)?;
        Ok(Appended::Complete { length, written })
    });

    let Appended::Complete { length, written } = appended.await? else {
        return Ok(progress_response(StatusCode::NO_CONTENT, &provider.uploads.progress(&id)?));
    };

    // The response to the last chunk has no expiry time, so this placeholder is removed again.
    let complete =
        UploadProgress { received: length, length, expires: std::time::SystemTime::now() };
    let mut response = progress_response(StatusCode::NO_CONTENT, &complete);
    response.headers_mut().remove(UPLOAD_EXPIRES);
    if let Some(tag) = written.tag.and_then(|tag| tag.parse().ok()) {
        response.headers_mut().insert(ETAG, tag);
    }
    Ok(response)
}

/// Get the supported tus version (1.0.0) and extensions.
#[utoipa::path(options, path = "/api/uploads", tag = "files", responses((status = 204, description = "The result is in the response headers")))]
pub(crate) async fn options() -> Response {
    let mut response = tus_response(StatusCode::NO_CONTENT);
    let headers = response.headers_mut();
    headers.insert("tus-version", HeaderValue::from_static(TUS_VERSION));
    let extensions = "creation,creation-with-upload,expiration,termination";
    headers.insert("tus-extension", HeaderValue::from_static(extensions));
    response
}

/// Create a resumable upload (tus 1.0.0; admin). `Upload-Metadata` gives the destination as `path`,
/// or as a `filename` in the root. Use `If-Match` or `replace true` to replace an existing file.
#[utoipa::path(post, path = "/api/uploads", tag = "files", params(("Tus-Resumable" = String, Header, description = "1.0.0"), ("Upload-Length" = u64, Header, description = "Total size in bytes"), ("Upload-Metadata" = String, Header, description = "`path BASE64`")), responses((status = 201, description = "The upload was created; send its chunks to the URL in `Location`")))]
pub(crate) async fn begin(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    caller.need(Role::Admin)?;
    check_version(&headers)?;
    let length = byte_count(&headers, &UPLOAD_LENGTH)?;
    let path = metadata(&headers, "path").or_else(|| metadata(&headers, "filename"));
    let path = path.ok_or_else(|| usage("Upload-Metadata has neither `path` nor `filename`"))?;
    let replaces = metadata(&headers, "replace").is_some_and(|value| value == b"true");
    let default_precondition = if replaces { Expected::Whatever } else { Expected::Nothing };
    let info = UploadInfo::new(path, length, precondition(&headers, default_precondition)?);

    let task_provider = Arc::clone(&provider);
    let access = caller.access();
    let created = tokio::task::spawn_blocking(move || {
        // Check the destination now, so that the client does not upload data only to be rejected.
        drop(task_provider.handler().upload(&info.path, info.expected.clone(), &access)?);
        task_provider.uploads.create(&info)
    });

    let id =
        created.await.map_err(|error| Problem::new(ProblemCode::Failed, error.to_string()))??;
    let location = format!("/api/uploads/{id}");

    // An empty file gets no `PATCH`, so it is completed here.
    let has_chunk = headers.get(CONTENT_TYPE).is_some_and(|kind| kind == CHUNK_MEDIA_TYPE);
    let mut response = if has_chunk || length == 0 {
        let first_chunk = if has_chunk { body } else { Body::empty() };
        let offset = 0;
        append(&provider, caller.access(), id, offset, first_chunk).await?
    } else {
        progress_response(StatusCode::CREATED, &provider.uploads.progress(&id)?)
    };

    *response.status_mut() = StatusCode::CREATED;
    if let Ok(location) = location.parse() {
        response.headers_mut().insert(LOCATION, location);
    }
    Ok(response)
}

/// Get the number of bytes received (`Upload-Offset`). A completed upload reports its full length
/// for a day.
#[utoipa::path(head, path = "/api/uploads/{id}", tag = "files", params(("id" = String, Path, description = "Upload ID"), ("Tus-Resumable" = String, Header, description = "1.0.0")), responses((status = 200, description = "The result is in the response headers")))]
pub(crate) async fn show(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    PathParam(id): PathParam,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    caller.need(Role::Admin)?;
    check_version(&headers)?;
    Ok(progress_response(StatusCode::OK, &provider.uploads.progress(&id)?))
}

/// Append a chunk at `Upload-Offset` (admin). The last chunk creates the file and waits for its
/// policy's durability level.
#[utoipa::path(patch, path = "/api/uploads/{id}", tag = "files", params(("id" = String, Path, description = "Upload ID"), ("Tus-Resumable" = String, Header, description = "1.0.0"), ("Upload-Offset" = u64, Header, description = "Offset of the chunk in bytes")), request_body(content = Vec<u8>, content_type = "application/offset+octet-stream"), responses((status = 204, description = "The chunk was stored")))]
pub(crate) async fn send(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    PathParam(id): PathParam,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    caller.need(Role::Admin)?;
    check_version(&headers)?;
    if headers.get(CONTENT_TYPE).is_none_or(|kind| kind != CHUNK_MEDIA_TYPE) {
        return Err(Problem::new(
            ProblemCode::MediaType,
            format!("Content-Type must be {CHUNK_MEDIA_TYPE}"),
        ));
    }

    let offset = byte_count(&headers, &UPLOAD_OFFSET)?;
    append(&provider, caller.access(), id, offset, body).await
}

/// Abort an upload (admin).
#[utoipa::path(delete, path = "/api/uploads/{id}", tag = "files", params(("id" = String, Path, description = "Upload ID"), ("Tus-Resumable" = String, Header, description = "1.0.0")), responses((status = 204, description = "The upload was deleted")))]
pub(crate) async fn forget(
    State(provider): ProviderState,
    Extension(caller): Extension<Caller>,
    PathParam(id): PathParam,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    caller.need(Role::Admin)?;
    check_version(&headers)?;
    provider.uploads.delete(&id)?;
    Ok(tus_response(StatusCode::NO_CONTENT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_header_decodes_base64_pairs() {
        let mut headers = HeaderMap::new();
        assert_eq!(metadata(&headers, "path"), None);
        headers.insert("upload-metadata", HeaderValue::from_static("filename YQ==, path ZC//,x"));
        assert_eq!(metadata(&headers, "path"), Some(b"d/\xff".to_vec()));
        assert_eq!(metadata(&headers, "x"), Some(Vec::new()));
        assert_eq!(metadata(&headers, "fil"), None);
    }
}
