//! Maps paths to dashboard pages.

use std::sync::Arc;

use axum::Router;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};

use super::response::ErrorPage;
use crate::api::auth::middleware::wants_page;
use crate::api::error::{Problem, ProblemCode};
use crate::api::provider::Provider;

/// Responds with 404 for an unknown path, as HTML or JSON depending on the client.
pub(crate) async fn nothing(uri: Uri, headers: HeaderMap) -> Response {
    let problem = Problem::new(ProblemCode::NotFound, "page or endpoint not found");
    if wants_page(uri.path(), &headers) {
        return ErrorPage(problem.hint("use the navigation links above")).into_response();
    }
    problem.into_response()
}

/// Returns the router for the dashboard's pages and assets.
pub(crate) fn router() -> Router<Arc<Provider>> {
    Router::new()
        .route("/", get(super::pages::overview::overview))
        .route("/files", get(super::pages::files::files).post(super::pages::files::send))
        .route("/file", get(super::pages::file::file).post(super::pages::file::change))
        .route("/pins", get(super::pages::pins::pins).post(super::pages::pins::change))
        .route("/pins/{cid}", get(super::pages::pins::pin))
        .route(
            "/backends",
            get(super::pages::backends::backends).post(super::pages::backends::change),
        )
        .route(
            "/backends/add",
            get(super::pages::add_backend::choose).post(super::pages::add_backend::add),
        )
        .route(
            "/backends/{id}",
            get(super::pages::backend::backend).post(super::pages::backend::change),
        )
        .route("/backends/{id}/remove", get(super::pages::backend::removal))
        .route(
            "/policies",
            get(super::pages::policies::policies).post(super::pages::policies::change),
        )
        .route(
            "/activity",
            get(super::pages::activity::activity).post(super::pages::activity::change),
        )
        .route("/events", get(super::pages::activity::events))
        .route("/trends", get(super::pages::trends::trends).post(super::pages::trends::change))
        .route("/api", get(super::pages::reference::reference))
        .route("/sign-in", get(super::pages::sign_in::ask).post(super::pages::sign_in::begin))
        .route("/sign-out", post(super::pages::sign_in::end))
        .route("/assets/{name}", get(super::assets::asset))
}
