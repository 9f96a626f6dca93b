//! The routes of a gateway, and the handler for requests by CID.
//!
//! `/ipfs/CID/PATH` serves immutable content, in the format that the client selects. A gateway that
//! has a file tree also serves the live files under `/files`.
//!
//! The *trustless* formats (raw blocks and CARs) let the client verify the data against its CIDs.
//! The *deserialized* ones (files, listings, tar, JSON and CBOR) need a gateway with a file tree.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LOCATION, VARY};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use cairnfs_base::content::ipld;
use cairnfs_base::types::{Cid, WideCid, path_in_url};

use super::dag::{Resolved, resolve};
use super::request::{
    OfferedFormats, ResponseFormat, invalid, parse_scope, path_after, response_format_by_cid,
    wants_dups,
};
use super::response::{disposition, header_value, redirect};
use super::state::{Gateway, SharedGateway};
use super::trustless::PathResponse;
use super::{codec, tar, trustless, unixfs};
use crate::node::auth::role::require_role;
use crate::node::error::{HttpError, HttpResult};
use crate::node::source::{CidPolicy, Source};
use crate::peer::wire::Role;

/// Returns the gateway's router. `/files` is served only if the gateway has a file tree.
pub(crate) fn router(gateway: Gateway) -> Router {
    let router = Router::new().route("/ipfs/{*path}", get(get_by_cid));
    let router = if gateway.tree.is_some() {
        router
            .route("/", get(|| async { redirect("/files/") }))
            .route("/files", get(|| async { redirect("/files/") }))
            .route("/files/", get(super::files::get))
            .route("/files/{*path}", get(super::files::get))
    } else {
        router
    };
    router.with_state(Arc::new(gateway))
}

/// Serves `GET` and `HEAD /ipfs/CID[/PATH]`.
async fn get_by_cid(
    State(gateway): State<SharedGateway>,
    Extension(role): Extension<Role>,
    policy: Option<Extension<Arc<dyn CidPolicy>>>,
    Query(query): Query<HashMap<String, String>>,
    headers: HeaderMap,
    uri: Uri,
) -> HttpResult {
    require_role(role, Role::Read)?;
    let path = String::from_utf8(path_after(&uri, "/ipfs/"))
        .map_err(|_| invalid("names in a DAG must be UTF-8"))?;
    let mut names = path.split('/').filter(|name| !name.is_empty());
    let root_text = names.next().unwrap_or_default();
    let root = WideCid::parse(root_text)
        .ok_or_else(|| invalid(format!("`{}` is not a valid CID", root_text.escape_debug())))?;

    let names: Vec<&str> = names.collect();
    let offered =
        if gateway.tree.is_some() { OfferedFormats::All } else { OfferedFormats::Trustless };
    let format = response_format_by_cid(&query, &headers, offered)?;
    let filename = query.get("filename").map(String::as_str).filter(|name| !name.is_empty());

    // These steps form one future, so that each of their errors reaches `apply_only_if_cached`.
    let responding = async {
        let source = match policy {
            Some(Extension(policy)) => policy.admit(root.narrow()).await?,
            None => Arc::clone(&gateway.source),
        };
        if matches!(format, ResponseFormat::Raw | ResponseFormat::Car) {
            let dups = wants_dups(&query, &headers);
            let scope = parse_scope(&query)?;
            return trustless::respond(&source, root, &names, format, scope, dups, &headers).await;
        }

        let resolved = resolve(&*source, root, &names).await?;
        respond_deserialized(&source, resolved, format, &path, filename, &headers).await
    };

    let PathResponse { mut response, roots } =
        responding.await.map_err(|error| apply_only_if_cached(error, &headers))?;
    let is_success = response.status().is_success();
    if is_success {
        let default_name = names.last().copied().unwrap_or(root_text);
        set_disposition(&mut response, &query, filename, default_name)?;
    }

    let response_headers = response.headers_mut();
    let path = format!("/ipfs/{}", path_in_url(path.as_bytes()));
    // If `Accept` selected the format, name the URL that selects it explicitly. Caches that ignore
    // `Vary` could otherwise confuse the formats.
    if is_success
        && !query.contains_key("format")
        && let Some(name) = format.name()
    {
        let other_parameters = uri.query().map(|query| format!("{query}&")).unwrap_or_default();
        response_headers.insert(
            CONTENT_LOCATION,
            header_value(&format!("{path}?{other_parameters}format={name}"))?,
        );
    }

    set_path_headers(response_headers, &path, &roots)?;
    Ok(response)
}

/// Sets the headers that tell caches which path was served, and through which CIDs.
fn set_path_headers(headers: &mut HeaderMap, path: &str, roots: &[Cid]) -> Result<(), HttpError> {
    let roots: Vec<String> = roots.iter().map(ToString::to_string).collect();
    headers.insert(HeaderName::from_static("x-ipfs-roots"), header_value(&roots.join(","))?);
    headers.insert(HeaderName::from_static("x-ipfs-path"), header_value(path)?);
    headers.insert(VARY, HeaderValue::from_static("Accept"));
    Ok(())
}

/// Responds in a format that is not trustless: a tar archive, an IPLD block, a file or a listing.
async fn respond_deserialized(
    source: &Arc<dyn Source>,
    resolved: Resolved,
    format: ResponseFormat,
    path: &str,
    filename: Option<&str>,
    headers: &HeaderMap,
) -> Result<PathResponse, HttpError> {
    let roots = resolved.roots.clone();
    let is_unixfs = ipld::is_unixfs(&resolved.cid, &resolved.data);
    let response = match format {
        ResponseFormat::Tar => tar::respond(source, &resolved, headers),
        // A file may contain plain JSON or CBOR, but is never an IPLD block of that codec.
        ResponseFormat::Codec(encoding) if !is_unixfs || encoding.name.starts_with("dag-") => {
            codec::respond(resolved, Some(encoding), headers)
        }
        _ if is_unixfs => unixfs::respond(source, resolved, path, filename, headers).await,
        _ => codec::respond(resolved, None, headers),
    }?;
    Ok(PathResponse { response, roots })
}

/// Applies `?filename=` and `?download=true` to the `Content-Disposition` of a response.
fn set_disposition(
    response: &mut Response,
    query: &HashMap<String, String>,
    filename: Option<&str>,
    default_name: &str,
) -> Result<(), HttpError> {
    let headers = response.headers_mut();
    let is_download = query.get("download").is_some_and(|value| value == "true");
    let is_attachment = headers
        .get(CONTENT_DISPOSITION)
        .is_some_and(|value| value.as_bytes().starts_with(b"attachment"));
    if filename.is_some() || (is_download && !is_attachment) {
        let name = filename.unwrap_or(default_name);
        headers.insert(CONTENT_DISPOSITION, disposition(is_download || is_attachment, name)?);
    }
    Ok(())
}

/// Turns 404 into 412 for `Cache-Control: only-if-cached`. The gateway never searches the IPFS
/// network, so all that it can serve counts as cached.
fn apply_only_if_cached(error: HttpError, headers: &HeaderMap) -> HttpError {
    let directives = headers.get(CACHE_CONTROL).and_then(|value| value.to_str().ok());
    if error.status == StatusCode::NOT_FOUND
        && directives.is_some_and(|text| text.contains("only-if-cached"))
    {
        return HttpError { status: StatusCode::PRECONDITION_FAILED, ..error };
    }
    error
}

/// Returns a router that serves a volume's files without authentication. The caller must have
/// authenticated the request.
pub fn files(gateway: Gateway) -> Router {
    self::router(gateway).layer(Extension(Role::Read))
}
