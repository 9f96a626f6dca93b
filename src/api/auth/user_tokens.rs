//! Restricts a token bound to a local user (`--user`) to requests that cannot reveal files the user
//! may not read. Routes are denied to such tokens unless they are listed here.

use axum::http::Method;
use cairnfs_volume::protocol::request::Message;

use super::caller::Caller;
use crate::api::error::{Problem, ProblemCode};

/// Read-only routes that apply the caller's permissions or reveal nothing about individual files.
const READ_ONLY_PATHS: [&str; 18] = [
    "/",
    "/api",
    "/api/health",
    "/api/history",
    "/api/info",
    "/api/nodes",
    "/api/nodes/check",
    "/api/openapi.json",
    "/api/policies/explain",
    "/api/replication/backends",
    "/api/replication/health",
    "/api/replication/settings",
    "/api/replication/status",
    "/api/tree",
    "/api/version",
    "/backends",
    "/file",
    "/metrics",
];
/// Path prefixes that are allowed like [`READ_ONLY_PATHS`].
const READ_ONLY_PREFIXES: [&str; 2] = ["/api/jobs/", "/api/replication/backends/"];
/// Routes allowed for every method. [`check_change`] further restricts the operations.
const ANY_METHOD_PATHS: [&str; 3] = ["/api/replication/operation", "/api/uploads", "/files"];
/// Path prefixes that are allowed like [`ANY_METHOD_PATHS`].
const ANY_METHOD_PREFIXES: [&str; 3] = ["/api/files/", "/api/uploads/", "/files/"];

/// Fails if the caller is bound to a user and the request is not allowed for such callers.
fn deny_user_token_unless(caller: &Caller, is_allowed: bool) -> Result<(), Problem> {
    let Some(user) = &caller.user else { return Ok(()) };
    if is_allowed {
        return Ok(());
    }

    let text = format!("{} is restricted to user {user}, but this covers all files", caller.name);
    Err(Problem::new(ProblemCode::Forbidden, text)
        .hint("use a token that was created without --user, or read files at /api/files/PATH"))
}

/// Fails if the caller is bound to a user, and the lists above do not allow `method` on the route.
pub(crate) fn check_route(caller: &Caller, method: &Method, path: &str) -> Result<(), Problem> {
    let is_listed = |paths: &[&str], prefixes: &[&str]| {
        paths.contains(&path) || prefixes.iter().any(|prefix| path.starts_with(prefix))
    };
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    let is_allowed = is_listed(&ANY_METHOD_PATHS, &ANY_METHOD_PREFIXES)
        || (is_read && is_listed(&READ_ONLY_PATHS, &READ_ONLY_PREFIXES));
    deny_user_token_unless(caller, is_allowed)
}

/// Fails if the caller is bound to a user, unless the change is maintenance that names no file and
/// sends data to no new backend.
pub(crate) fn check_change(caller: &Caller, message: &Message) -> Result<(), Problem> {
    deny_user_token_unless(caller, message.is_open_to_user_tokens())
}
