//! The auth middleware of a storage node and a gateway.
//!
//! It maps the bearer token of a request to a [`Role`], and attaches that role to the request for
//! the handler to check. By default, a server without tokens serves only the owner: a local client
//! that runs as the server's own user or as root.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use parking_lot::RwLock;
use uuid::Uuid;

use super::credentials::bearer_token;
use super::socket_owner::is_from_owner;
use super::tokens::Tokens;
use crate::ErrorKind;
use crate::node::error::HttpError;
use crate::node::gateway::response::{CACHE_IMMUTABLE, CACHE_IMMUTABLE_PRIVATE};
use crate::node::routes;
use crate::node::source::CidPolicy;
use crate::peer::wire::{Role, STORE};

/// The access rules of one server, checked before every handler.
pub(crate) struct Authenticator {
    /// Accepted tokens. With `None`, clients get `anonymous_role`.
    pub tokens: RwLock<Option<Tokens>>,
    anonymous_role: Role,
    /// Whether only the server's own user and root have access when there are no tokens.
    owner_only: bool,
    /// Restricts the CIDs available to everyone except the server's own user and root.
    policy: Option<Arc<dyn CidPolicy>>,
    /// Store ID, sent in a header of every response.
    store: Option<Uuid>,
}

impl Authenticator {
    /// Creates the rules for a storage node. Blocks have no permissions, so other users need a
    /// token unless `insecure` is set.
    pub fn for_store(store: Uuid, tokens: Option<Tokens>, insecure: bool) -> Arc<Self> {
        let tokens = RwLock::new(tokens);
        let store = Some(store);
        Arc::new(Self {
            tokens,
            anonymous_role: Role::Admin,
            owner_only: !insecure,
            policy: None,
            store,
        })
    }

    /// Creates the rules for a read-only gateway. It does not see the directories above the
    /// mountpoint, which may keep other users out, so they need a token unless `insecure` is set.
    pub fn for_gateway(
        tokens: Option<Tokens>,
        policy: Option<Arc<dyn CidPolicy>>,
        insecure: bool,
    ) -> Arc<Self> {
        let tokens = RwLock::new(tokens);
        Arc::new(Self {
            tokens,
            anonymous_role: Role::Read,
            owner_only: !insecure,
            policy,
            store: None,
        })
    }

    /// Returns the caller's role, or `None` if a token is required and is missing or unknown.
    fn role_of(&self, headers: &HeaderMap) -> Option<Role> {
        let tokens = self.tokens.read();
        let Some(tokens) = tokens.as_ref() else { return Some(self.anonymous_role) };
        tokens.role_of(bearer_token(headers)?)
    }

    /// Wraps `router` in the auth middleware and adds the 404 fallback.
    pub fn protect(self: &Arc<Self>, router: Router) -> Router {
        router.fallback(routes::not_found).layer(from_fn_with_state(Arc::clone(self), authenticate))
    }
}

/// Authenticates a request, attaches its role, and adds the store ID to the response.
async fn authenticate(
    State(auth): State<Arc<Authenticator>>,
    mut request: Request,
    next: Next,
) -> Response {
    let is_owner = is_from_owner(&request);
    let has_tokens = auth.tokens.read().is_some();
    let mut response = match auth.role_of(request.headers()) {
        // Health checks need no credentials.
        _ if request.uri().path() == "/health" => next.run(request).await,
        Some(_) if auth.owner_only && !has_tokens && !is_owner => {
            let message = "this server has no tokens, so it serves only the user who runs it and \
                           root; start it with --tokens FILE, or with --insecure for all users";
            HttpError::new(StatusCode::FORBIDDEN, ErrorKind::Denied, message).into_response()
        }
        Some(role) => {
            if !is_owner && let Some(policy) = &auth.policy {
                request.extensions_mut().insert(Arc::clone(policy));
            }
            request.extensions_mut().insert(role);
            next.run(request).await
        }
        None => {
            let message = "missing or invalid token; send `Authorization: Bearer TOKEN`";
            HttpError::new(StatusCode::UNAUTHORIZED, ErrorKind::Denied, message).into_response()
        }
    };

    // `public` would let a shared cache pass the response on to clients without access.
    let is_restricted = has_tokens || auth.owner_only;
    if is_restricted && response.headers().get(CACHE_CONTROL) == Some(&CACHE_IMMUTABLE) {
        response.headers_mut().insert(CACHE_CONTROL, CACHE_IMMUTABLE_PRIVATE);
    }

    if let Some(store) = auth.store
        && let Ok(store_id) = HeaderValue::from_str(&store.to_string())
    {
        response.headers_mut().insert(STORE, store_id);
    }
    response
}
