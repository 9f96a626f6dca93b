//! The routes of a gateway, and the handler for requests by CID.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::header::VARY;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use axum::routing::get;
use axum::{Extension, Router};

use super::dag::resolve;
use super::request::{ResponseFormat, form, invalid, path_after, scope, wants_dups};
use super::response::redirect;
use super::state::{Gateway, SharedGateway};
use super::trustless::dag;
use crate::backends::peer::wire::Role;
use crate::node::auth::role::require_role;
use crate::node::error::HttpResult;
use crate::node::source::CidPolicy;
use crate::types::{Cid, path_in_url};

/// Returns the gateway's router. `/files` is served only if the gateway has a file tree.
pub(crate) fn router(gateway: Gateway) -> Router {
    let router = Router::new().route("/ipfs/{*path}", get(by_cid));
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
async fn by_cid(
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
    let text = names.next().unwrap_or_default();
    let root: Cid = text.parse().map_err(|error| {
        invalid(format!("`{}` is not a valid CID: {error}", text.escape_debug()))
    })?;
    let names: Vec<&str> = names.collect();
    let form = form(&query, &headers, gateway.tree.is_some())?;
    let source = match policy {
        Some(Extension(policy)) => policy.admit(root).await?,
        None => Arc::clone(&gateway.source),
    };
    let mut response = if form == ResponseFormat::Plain {
        let chain = resolve(&*source, root, &names).await?;
        super::unixfs::respond(&source, chain, &path, &headers).await?
    } else {
        let dups = wants_dups(&query, &headers);
        dag(&source, root, &names, (form, scope(&query)?, dups), &headers).await?
    };
    let path = HeaderValue::from_str(&format!("/ipfs/{}", path_in_url(path.as_bytes())));
    let path = path.map_err(|error| invalid(format!("invalid header value: {error}")))?;
    response.headers_mut().insert(HeaderName::from_static("x-ipfs-path"), path);
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

/// Returns a router that serves a volume's files without authentication. The caller must have
/// authenticated the request.
pub fn files(gateway: Gateway) -> Router {
    self::router(gateway).layer(Extension(Role::Read))
}
