//! Middleware that runs before every handler.
//!
//! It checks the `Host` header against DNS rebinding, authenticates and rate-limits the caller, and
//! checks the `Origin` of browser mutations against CSRF. Authenticated mutations require at least
//! the operator role and are recorded in the audit log.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::http::header::{
    ACCEPT, AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, COOKIE, HOST, LOCATION, ORIGIN,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use cairnfs_backends::node::auth::credentials::bearer_token;
use cairnfs_volume::protocol::auth::Role;
use cairnfs_volume::protocol::operations::status::cluster::AwaitLatest;

use super::caller::Caller;
use super::user_tokens::check_route;
use crate::api::drain_body::drain_on_drop;
use crate::api::error::{Problem, ProblemCode};
use crate::api::provider::Provider;

/// Time limit for a handler to start its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);

/// Allows only the dashboard's own scripts and forbids framing. The referrer policy is
/// `same-origin` because with `no-referrer` browsers send no origin with forms.
const SECURITY_HEADERS: [(HeaderName, &str); 6] = [
    (
        CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
         connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (REFERRER_POLICY, "same-origin"),
    (CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// Returns whether `path` needs no authentication. These paths reveal nothing about the volume.
fn is_public(path: &str) -> bool {
    matches!(path, "/healthz" | "/readyz" | "/sign-in" | "/sign-out")
        || path.starts_with("/assets/")
}

/// Returns the host and port to which the request was addressed.
fn request_authority(headers: &HeaderMap, uri: &Uri) -> Option<Authority> {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()?.parse().ok());
    host.or_else(|| uri.authority().cloned())
}

/// Returns whether `host` is an IP address, `localhost` or a configured name. Other names are
/// rejected to prevent DNS rebinding, in which a foreign site points its own name at this machine
/// to read the responses.
fn is_known_host(host: &str, allowed_names: &[String]) -> bool {
    // An IPv6 address is enclosed in brackets.
    let unbracketed = host.trim_start_matches('[').trim_end_matches(']');
    unbracketed.parse::<IpAddr>().is_ok()
        || host.eq_ignore_ascii_case("localhost")
        || allowed_names.iter().any(|name| name.eq_ignore_ascii_case(host))
}

/// Returns whether the `Origin` header matches this server. All browsers send it with mutating
/// requests. The scheme is not compared because a reverse proxy may terminate TLS.
fn is_same_origin(headers: &HeaderMap, server: &Authority) -> bool {
    let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok()?.parse::<Uri>().ok());

    let Some(origin) = origin else { return false };
    let Some(source) = origin.authority() else { return false };
    let scheme = origin.scheme_str().unwrap_or_default();
    source.host().eq_ignore_ascii_case(server.host())
        && effective_port(source, scheme) == effective_port(server, scheme)
}

/// Returns the explicit port of `authority`, or else the default port of `scheme`.
fn effective_port(authority: &Authority, scheme: &str) -> u16 {
    const HTTP_PORT: u16 = 80;
    const HTTPS_PORT: u16 = 443;
    authority.port_u16().unwrap_or(if scheme == "https" { HTTPS_PORT } else { HTTP_PORT })
}

/// Returns the session secret from the cookie named `cookie`.
pub(crate) fn session_cookie<'h>(headers: &'h HeaderMap, cookie: &str) -> Option<&'h str> {
    let values = headers.get_all(COOKIE).iter().filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(';'))
        .filter_map(|pair| pair.trim().split_once('='))
        .find_map(|(name, value)| (name == cookie).then_some(value))
}

/// The result of a successful authentication.
struct Authenticated {
    caller: Caller,
    /// Whether the caller sent a session cookie. Browsers attach cookies to cross-site requests
    /// too, so such a request needs an origin check before it may change anything.
    is_browser: bool,
}

/// Identifies the caller by its `Authorization` header or, if it sent none, by its session cookie.
/// Returns `None` if the credential is missing, invalid or expired.
fn authenticate(
    provider: &Provider,
    headers: &HeaderMap,
) -> Result<Option<Authenticated>, Problem> {
    if headers.contains_key(AUTHORIZATION) {
        let Some(token) = bearer_token(headers) else { return Ok(None) };
        let caller = provider.auth.of_token(token)?;
        return Ok(caller.map(|caller| Authenticated { caller, is_browser: false }));
    }

    let Some(session) = session_cookie(headers, &provider.site.cookie) else { return Ok(None) };
    let caller = provider.auth.of_session(session)?;
    Ok(caller.map(|caller| Authenticated { caller, is_browser: true }))
}

fn cross_origin() -> Problem {
    Problem::new(ProblemCode::CrossOrigin, "cross-origin write request rejected")
}

/// Returns whether a read must show every write that was acknowledged before it, even on a
/// follower, which is a mount that receives another mount's changes with a delay.
fn wants_latest(headers: &HeaderMap) -> Result<bool, Problem> {
    let consistency =
        headers.get("cairn-consistency").map(|value| value.as_bytes().to_ascii_lowercase());
    match consistency.as_deref() {
        None | Some(b"local") => Ok(false),
        Some(b"latest") => Ok(true),
        Some(_) => {
            Err(Problem::new(ProblemCode::Usage, "Cairn-Consistency must be `latest` or `local`"))
        }
    }
}

/// Returns the host and port to which the request was addressed. Fails if that host is not allowed.
fn check_host(provider: &Provider, request: &Request) -> Result<Authority, Problem> {
    let server = request_authority(request.headers(), request.uri())
        .ok_or_else(|| Problem::new(ProblemCode::Usage, "the Host header is missing or invalid"))?;
    if !is_known_host(server.host(), &provider.site.hosts) {
        let text = format!("host name `{}` is not allowed", server.host());
        return Err(Problem::new(ProblemCode::UnknownHost, text));
    }
    Ok(server)
}

/// Authorizes a request and forwards it with its [`Caller`] attached.
async fn authorize(
    provider: &Arc<Provider>,
    mut request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let headers = request.headers();
    let path = request.uri().path().to_owned();
    let server = check_host(provider, &request)?;

    let is_mutation =
        !matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS | Method::TRACE);

    if is_public(&path) {
        // Other public routes reject mutating methods themselves.
        if is_mutation && path.starts_with("/sign-") && !is_same_origin(headers, &server) {
            return Err(cross_origin());
        }
        return Ok(next.run(request).await);
    }

    let Some(Authenticated { caller, is_browser }) = authenticate(provider, headers)? else {
        let text = "authentication required: the token or session is missing, invalid or expired";
        return Err(Problem::new(ProblemCode::Unauthenticated, text));
    };
    if let Err(wait) = provider.rate_limiter.acquire(&caller.name, Instant::now()) {
        let text = format!("{} exceeded the rate limit; retry in {wait:.1?}", caller.name);
        return Err(Problem::new(ProblemCode::TooMany, text)
            .hint("send fewer requests, or raise http.rate in cairn.toml and remount"));
    }

    if !is_mutation {
        check_route(&caller, request.method(), &path)?;
        if wants_latest(headers)? {
            provider.call(AwaitLatest {}).await?;
        }
        request.extensions_mut().insert(caller);
        return Ok(next.run(request).await);
    }

    if is_browser && !is_same_origin(headers, &server) {
        return Err(cross_origin());
    }

    run_mutation(provider, caller, &path, request, next).await
}

/// Runs a mutating request and records its outcome in the audit log. A request that is outside the
/// routes of the caller's token is recorded too, but not run.
async fn run_mutation(
    provider: &Arc<Provider>,
    caller: Caller,
    path: &str,
    mut request: Request,
    next: Next,
) -> Result<Response, Problem> {
    // Viewers can never mutate, even if a route omits its own role check.
    caller.need(Role::Operator)?;
    let route_check = check_route(&caller, request.method(), path);
    let mut query = request.uri().query().unwrap_or_default().split('&');
    let is_dry_run = query.any(|part| part == "dry_run=true");
    let suffix = if is_dry_run { " (dry run)" } else { "" };
    let caller_name = caller.name.clone();
    let operation = format!("{} {path}{suffix}", request.method());
    request.extensions_mut().insert(caller);

    let provider = Arc::clone(provider);
    // Run in a task so that the request is audited even if the client disconnects.
    let task = tokio::spawn(async move {
        let result = match route_check {
            Ok(()) => Ok(next.run(request).await),
            Err(problem) => Err(problem),
        };
        let status = result.as_ref().map_or_else(|problem| problem.code.status(), Response::status);
        provider.audit(caller_name, operation, status.to_string()).await;
        result
    });
    task.await.map_err(|error| Problem::new(ProblemCode::Failed, error.to_string()))?
}

impl Caller {
    /// Checks that the caller has at least `role`.
    ///
    /// # Errors
    /// Returns `forbidden` if it does not.
    pub fn need(&self, role: Role) -> Result<(), Problem> {
        if self.role >= role {
            return Ok(());
        }

        let text = format!(
            "{} has role {}, but this requires {}",
            self.name,
            self.role.as_str(),
            role.as_str()
        );
        Err(Problem::new(ProblemCode::Forbidden, text))
    }

    /// Checks that the caller is an admin who is not restricted to one user's files.
    ///
    /// # Errors
    /// Returns `forbidden` otherwise.
    pub fn need_all_files(&self) -> Result<(), Problem> {
        self.need(Role::Admin)?;
        let Some(user) = &self.user else { return Ok(()) };
        let text = format!("{} is restricted to user {user}, but this covers all files", self.name);
        Err(Problem::new(ProblemCode::Forbidden, text)
            .hint("`GET /api/files/PATH?format=car` exports the files that user can read"))
    }
}

/// Returns whether the client expects an HTML page instead of JSON.
pub(crate) fn wants_page(path: &str, headers: &HeaderMap) -> bool {
    let accepts = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
    !path.starts_with("/api/") && accepts.is_some_and(|accept| accept.contains("text/html"))
}

fn is_upload(request: &Request) -> bool {
    let path = request.uri().path();
    matches!(*request.method(), Method::PUT | Method::PATCH | Method::POST)
        && (path.starts_with("/api/files/") || path.starts_with("/api/uploads"))
}

/// Applies the concurrency limit, timeout, authorization and security headers to every request.
/// `error_page` renders a refusal for a browser.
pub(crate) async fn guard(
    State(provider): State<Arc<Provider>>,
    request: Request,
    next: Next,
    error_page: fn(Problem) -> Response,
) -> Response {
    let request = drain_on_drop(request);
    let is_page = wants_page(request.uri().path(), request.headers());
    // The IPFS Pinning Service API has its own format for errors.
    let is_pinning_api = request.uri().path().starts_with("/psa/");
    let result = match provider.requests.try_acquire() {
        Err(_) => Err(Problem::new(ProblemCode::TooMany, "too many concurrent requests")),
        // Uploads have a timeout per chunk instead of per request.
        Ok(_permit) if is_upload(&request) => authorize(&provider, request, next).await,
        Ok(_permit) => {
            match tokio::time::timeout(RESPONSE_TIMEOUT, authorize(&provider, request, next)).await
            {
                Ok(result) => result,
                Err(_) => Err(Problem::new(ProblemCode::Timeout, "the request timed out")),
            }
        }
    };

    let mut response = match result {
        Ok(response) => response,
        Err(problem) if is_page && problem.code == ProblemCode::Unauthenticated => {
            (StatusCode::SEE_OTHER, [(LOCATION, "/sign-in")]).into_response()
        }
        Err(problem) if is_page && problem.code == ProblemCode::Forbidden => error_page(problem),
        Err(problem) if is_pinning_api => problem.for_pins().into_response(),
        Err(problem) => problem.into_response(),
    };

    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_hosts_are_rejected() {
        let known = ["nas.lan".to_owned()];
        for ours in ["127.0.0.1", "[::1]", "192.168.1.7", "localhost", "LocalHost", "NAS.lan"] {
            assert!(is_known_host(ours, &known), "{ours}");
        }
        for other in ["evil.example", "localhost.evil.example", "nas.lan.evil.example", ""] {
            assert!(!is_known_host(other, &known), "{other}");
        }
    }

    #[test]
    fn writes_require_same_origin() {
        let from = |server: &str, origin: Option<&'static str>| {
            let mut headers = HeaderMap::new();
            if let Some(origin) = origin {
                headers.insert(ORIGIN, HeaderValue::from_static(origin));
            }
            is_same_origin(&headers, &server.parse().unwrap())
        };
        assert!(from("127.0.0.1:7182", Some("http://127.0.0.1:7182")));
        assert!(from("nas.lan", Some("https://nas.lan")), "behind a proxy, too");
        assert!(from("nas.lan:443", Some("https://NAS.lan")));

        for (server, origin) in [
            ("127.0.0.1:7182", None),
            ("127.0.0.1:7182", Some("null")),
            ("127.0.0.1:7182", Some("http://127.0.0.1:8080")),
            ("127.0.0.1:7182", Some("http://evil.example:7182")),
            ("nas.lan", Some("https://nas.lan:8443")),
        ] {
            assert!(!from(server, origin), "{server} {origin:?}");
        }
    }

    #[test]
    fn finds_session_among_other_cookies() {
        let mut headers = HeaderMap::new();
        headers.append(COOKIE, HeaderValue::from_static("a=1; cairn_x=no"));
        headers.append(COOKIE, HeaderValue::from_static("cairn_y=yes"));
        assert_eq!(session_cookie(&headers, "cairn_y"), Some("yes"));
        assert_eq!(session_cookie(&headers, "cairn"), None);
    }
}
