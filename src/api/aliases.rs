//! Serves the routes that storage-node clients expect at the root, such as `/health` for
//! `/api/health`.
//!
//! The address is rewritten before authentication and routing, so an alias has exactly the checks
//! and responses of its route below `/api`.

use axum::extract::Request;
use axum::http::Method;
use axum::http::header::AUTHORIZATION;
use axum::http::uri::Builder;
use cairnfs_base::types::path_in_url;

use super::auth::middleware::wants_page;
use super::error::{Problem, usage};
use super::extract::path_in;

/// The dashboard's forms below `/files/`.
const FORMS: [&str; 3] = ["/files/folder", "/files/rename", "/files/delete"];

/// Returns the path and query that a request is an alias of, or `None` if it is not an alias.
fn canonical_address(request: &Request) -> Option<String> {
    let path = request.uri().path();
    let mut query = request.uri().query().unwrap_or_default().to_owned();
    let is_post = request.method() == Method::POST;

    // The dashboard also has pages at and below `/files`. Only a request from a program is an
    // alias there, and only if it does not load or submit one of the dashboard's forms.
    let is_program =
        request.headers().contains_key(AUTHORIZATION) && !wants_page(path, request.headers());
    let is_form = FORMS.contains(&path) && (is_post || path_in(&query).is_some());

    let route = match path {
        "/replication-queue" => "/api/replication/queue".to_owned(),
        _ if matches!(path, "/health" | "/nodes") || path.starts_with("/nodes/") => {
            format!("/api{path}")
        }
        _ if !is_program || is_form => return None,
        "/files" if is_post => {
            // The API takes an upload's directory from the URL's path, not from `path=`.
            let directory = path_in_url(&path_in(&query).unwrap_or_default());
            let other_parameters: Vec<&str> =
                query.split('&').filter(|pair| path_in(pair).is_none()).collect();
            query = other_parameters.join("&");
            format!("/api/files/{}", directory.trim_start_matches('/'))
        }
        "/files" => "/api/tree".to_owned(),
        _ => format!("/api/files/{}", path.strip_prefix("/files/")?),
    };
    Some(if query.is_empty() { route } else { format!("{route}?{query}") })
}

/// Replaces the address of a request to an alias with that of the route it stands for.
pub(super) async fn rewrite(mut request: Request) -> Result<Request, Problem> {
    if let Some(address) = canonical_address(&request) {
        let uri = Builder::from(request.uri().clone()).path_and_query(address).build();
        *request.uri_mut() = uri.map_err(|error| usage(format!("invalid address: {error}")))?;
    }
    Ok(request)
}
