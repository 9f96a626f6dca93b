//! Fuzzes the router: every request must get a response, and never a 500. `scripts/soak requests`
//! runs a million cases.

use std::path::PathBuf;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use cairnfs_base::runtime::SystemClock;
use cairnfs_base::types::error::{Error, not_found};
use cairnfs_volume::protocol::handler::{Handler, ProgressReport};
use cairnfs_volume::protocol::request::Message;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use proptest::prelude::*;
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tower::ServiceExt as _;

use super::auth::Role;
use super::{Auth, Files, Provider, Site, router, routes};

/// A handler that responds to every command with `NotFound`.
struct NotFoundHandler;

impl Handler for NotFoundHandler {
    fn call(&self, _: &Message, _: i32, _: &mut dyn FnMut(ProgressReport)) -> Result<Value, Error> {
        Err(not_found("there is nothing"))
    }
}

struct Server {
    app: Router,
    token: String,
    runtime: Runtime,
    _dir: TempDir,
}

fn start_server() -> Server {
    let dir = tempfile::tempdir().unwrap();
    let auth = Arc::new(Auth::new(dir.path(), Arc::new(SystemClock)));
    let (_, token) = auth.create_until("fuzz", Role::Admin, None, None).unwrap();
    let site = Site { cookie: "cairn_x".into(), ..Site::default() };
    let uploads_dir: PathBuf = dir.path().join("uploads");
    let provider = Provider::new(
        Arc::new(NotFoundHandler),
        auth,
        site,
        Files::new(|_| Router::new()),
        uploads_dir,
    );
    let token = format!("Bearer {}", token.expose());
    Server { app: router(Arc::new(provider)), token, runtime: Runtime::new().unwrap(), _dir: dir }
}

/// Generates values that are meaningful to the API or random bytes, with equal probability.
fn arbitrary_value() -> impl Strategy<Value = Vec<u8>> {
    const MEANINGFUL: &[&str] = &[
        "",
        "/",
        "..",
        "a/b",
        "0",
        "-1",
        "18446744073709551616",
        "k00",
        "t1.2",
        "t",
        "true",
        "*",
        "bytes=0-",
        "bytes=-0",
        "bytes=5-1",
        "\"a-b-c\"",
        "1.0.0",
        "path YQ==",
        "filename",
        "pinned",
        "2026-02-30T00:00:00Z",
        "1h",
        "{}",
        "[",
        "bafkqaaa",
        "cairn_x=",
        "operation=heal",
        "é",
    ];

    prop_oneof![
        proptest::sample::select(MEANINGFUL).prop_map(|word| word.as_bytes().to_vec()),
        proptest::collection::vec(any::<u8>(), 0..40),
    ]
}

/// Generates a route path with arbitrary values for its parameters.
fn path() -> impl Strategy<Value = String> {
    let api_routes: Vec<String> =
        routes::document()["paths"].as_object().unwrap().keys().cloned().collect();
    let pages =
        ["/", "/files", "/file", "/pins/{cid}", "/backends/{id}", "/trends", "/sign-in", "/{x}"];
    let paths: Vec<String> = api_routes.into_iter().chain(pages.map(str::to_owned)).collect();
    (proptest::sample::select(paths), arbitrary_value()).prop_map(|(path, word)| {
        let word = percent_encode(&word, NON_ALPHANUMERIC).to_string();
        let parts = path.split('/').map(|part| if part.starts_with('{') { &word } else { part });
        parts.collect::<Vec<_>>().join("/")
    })
}

/// Generates a query string with parameter names that the API knows, and one that it does not.
fn query() -> impl Strategy<Value = String> {
    const NAMES: &[&str] = &[
        "path", "after", "limit", "state", "cid", "name", "format", "since", "status", "match",
        "metric", "points", "job", "replace", "force", "meta", "span", "x",
    ];

    let pair = (proptest::sample::select(NAMES), arbitrary_value());
    proptest::collection::vec(pair, 0..4).prop_map(|pairs| {
        let text = |(name, word): (&str, Vec<u8>)| {
            format!("{name}={}", percent_encode(&word, NON_ALPHANUMERIC))
        };
        pairs.into_iter().map(text).collect::<Vec<_>>().join("&")
    })
}

/// Generates arbitrary values for the headers that the API reads.
fn headers() -> impl Strategy<Value = Vec<(&'static str, Vec<u8>)>> {
    const NAMES: &[&str] = &[
        "cookie",
        "range",
        "if-match",
        "if-none-match",
        "accept",
        "content-type",
        "origin",
        "last-event-id",
        "idempotency-key",
        "tus-resumable",
        "upload-offset",
        "upload-length",
        "upload-metadata",
        "content-length",
    ];

    proptest::collection::vec((proptest::sample::select(NAMES), arbitrary_value()), 0..5)
}

#[test]
fn arbitrary_requests_cause_no_server_error() {
    let server = start_server();
    proptest!(|(
        method in proptest::sample::select(&["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"][..]),
        path in path(),
        query in query(),
        headers in headers(),
        is_authenticated in any::<bool>(),
        body in arbitrary_value(),
    )| {
        let mut request = Request::builder().method(method).uri(format!("{path}?{query}"));
        request = request.header("host", "localhost");
        if is_authenticated {
            request = request.header("authorization", &server.token);
        }
        for (name, value) in &headers {
            request = request.header(*name, value.as_slice());
        }
        // Malformed HTTP never reaches the router.
        let Ok(request) = request.body(Body::from(body)) else { return Ok(()) };
        let response = server.runtime.block_on(server.app.clone().oneshot(request));
        let Ok(response) = response;
        prop_assert_ne!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    });
}
