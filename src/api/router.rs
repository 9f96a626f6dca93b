//! Combines the API routes, the dashboard and the auth middleware.

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_request};

use super::provider::Provider;

/// Maximum size of a request body, except for file uploads.
const MAX_BODY_BYTES: usize = 1 << 20;

/// Returns the complete HTTP router for a volume.
pub fn router(provider: Arc<Provider>) -> Router {
    let guard = from_fn_with_state(
        Arc::clone(&provider),
        |state: State<Arc<Provider>>, request: Request, next: Next| {
            super::auth::middleware::guard(state, request, next, super::dashboard::error_page)
        },
    );
    let routes = super::routes::router()
        .merge(super::dashboard::router())
        .fallback(super::dashboard::not_found)
        .method_not_allowed_fallback(super::routes::no_such_method)
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(guard)
        .with_state(provider);

    // The layers above run after a route has been chosen. Those below can change the request's
    // path or method, so they wrap an outer router and run before routing.
    Router::new()
        .fallback_service(routes)
        .layer(from_fn(super::tus::routes::follow_protocol))
        .layer(map_request(super::aliases::rewrite))
}
