//! The routes of a gateway, and the handler for requests by CID.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::header::VARY;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use axum::routing::get;
use axum::{Extension, Router};

use super::dag::resolve;
use super::request::{Form, behind, form, invalid, scope, wants_dups};
use super::response::see;
use super::state::{Gateway, Served};
use super::trustless::dag;
use crate::backends::peer::wire::Role;
use crate::node::auth::role::need;
use crate::node::error::Answer;
use crate::node::source::CidPolicy;
use crate::types::{Cid, path_in_url};

/// What a gateway answers.
pub(crate) fn router(served: Gateway) -> Router {
    let router = Router::new().route("/ipfs/{*path}", get(by_cid));
    let router = if served.tree.is_some() {
        router
            .route("/", get(|| async { see("/files/") }))
            .route("/files", get(|| async { see("/files/") }))
            .route("/files/", get(super::files::get))
            .route("/files/{*path}", get(super::files::get))
    } else {
        router
    };
    router.with_state(Arc::new(served))
}

/// `GET` and `HEAD /ipfs/CID[/PATH]`.
async fn by_cid(
    State(served): State<Served>,
    Extension(role): Extension<Role>,
    policy: Option<Extension<Arc<dyn CidPolicy>>>,
    Query(query): Query<HashMap<String, String>>,
    headers: HeaderMap,
    uri: Uri,
) -> Answer {
    need(role, Role::Read)?;
    let path = String::from_utf8(behind(&uri, "/ipfs/"))
        .map_err(|_| invalid("names in a DAG are UTF-8"))?;
    let mut names = path.split('/').filter(|name| !name.is_empty());
    let text = names.next().unwrap_or_default();
    let root: Cid = text
        .parse()
        .map_err(|error| invalid(format!("`{}` is no CID: {error}", text.escape_debug())))?;
    let names: Vec<&str> = names.collect();
    let form = form(&query, &headers, served.tree.is_some())?;
    let source = match policy {
        Some(Extension(policy)) => policy.admit(root).await?,
        None => Arc::clone(&served.source),
    };
    let mut response = if form == Form::Plain {
        let chain = resolve(&*source, root, &names).await?;
        super::unixfs::answer(&source, chain, &path, &headers).await?
    } else {
        let dups = wants_dups(&query, &headers);
        dag(&source, root, &names, (form, scope(&query)?, dups), &headers).await?
    };
    let path = HeaderValue::from_str(&format!("/ipfs/{}", path_in_url(path.as_bytes())));
    let path = path.map_err(|error| invalid(format!("a header: {error}")))?;
    response.headers_mut().insert(HeaderName::from_static("x-ipfs-path"), path);
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

/// Files of a volume by their paths, for who has asked already who comes.
pub fn files(gateway: Gateway) -> Router {
    self::router(gateway).layer(Extension(Role::Read))
}
