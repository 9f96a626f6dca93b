//! Browser sign-in and sign-out.
//!
//! A user signs in with a token, or with the single-use code in a link that `cairn open` prints.
//! Either is exchanged for a session, which the browser keeps in a cookie. Signing out ends the
//! session and forgets the backup keys that it has unlocked.

use axum::Form;
use axum::extract::State;
use axum::http::header::{LOCATION, REFRESH, SET_COOKIE};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use maud::{Markup, html};
use serde::Deserialize;

use crate::api::auth::authenticator::SESSION;
use crate::api::auth::backup_keys::KeyHolder;
use crate::api::auth::middleware::session_cookie;
use crate::api::dashboard::response::ErrorPage;
use crate::api::dashboard::view::{Layout, Visitor};
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::QueryParams;
use crate::api::provider::Provider;

type ProviderState = State<std::sync::Arc<Provider>>;

/// Query parameter that carries the single-use code of a `cairn open` link.
#[derive(Deserialize)]
pub(crate) struct SignInParams {
    once: Option<String>,
}

/// Body of the sign-in form.
#[derive(Deserialize)]
pub(crate) struct SignInForm {
    token: String,
}

fn form(error_text: Option<&str>) -> Markup {
    let body = html! {
        h1 { "Sign in" }
        form method="post" action="/sign-in" {
            label for="token" { "Token" }
            input #token name="token" type="password" autocomplete="current-password" required
                aria-invalid=[error_text.map(|_| "true")]
                aria-describedby=[error_text.map(|_| "token-error")];
            " "
            button.first type="submit" { "Sign in" }
            @if let Some(error_text) = error_text { p.error #token-error role="alert" { (error_text) } }
        }
        p { "On the volume's host, " code { "cairn open" } " prints a sign-in link. "
            code { "cairn token create NAME --role viewer" } " creates a token for other users." }
    };
    Layout::new("Sign in", Visitor::SignedOut).render(&body)
}

/// Responds with 403 and the sign-in form, which shows `error_text`.
fn rejection(error_text: &str) -> Response {
    (StatusCode::FORBIDDEN, form(Some(error_text))).into_response()
}

/// Returns the `Set-Cookie` value for a session cookie that lasts `max_age_s` seconds.
fn cookie_header(provider: &Provider, value: &str, max_age_s: u64) -> Result<HeaderValue, Problem> {
    let secure = if provider.site.is_secure { "; Secure" } else { "" };
    let name = &provider.site.cookie;
    let text =
        format!("{name}={value}; Path=/; Max-Age={max_age_s}; HttpOnly; SameSite=Strict{secure}");
    HeaderValue::from_str(&text)
        .map_err(|error| Problem::new(ProblemCode::Failed, error.to_string()))
}

/// Starts a session from a sign-in code or a token, and returns the response that sets its cookie.
/// Returns `None` if `secret` is not valid.
fn start_session(provider: &Provider, secret: &str) -> Result<Option<Response>, ErrorPage> {
    let session = provider.auth.sign_in(secret).map_err(Problem::from)?;
    let Some(session) = session else { return Ok(None) };
    let cookie = cookie_header(provider, session.expose(), SESSION.as_secs())?;

    // Use `Refresh` instead of a redirect. A redirect would keep the link's cross-site initiator,
    // and the browser would omit the `SameSite=Strict` cookie.
    let body = html! {
        h1 { "Signed in" }
        p { a href="/" { "Continue to the overview" } }
    };
    let refresh = HeaderValue::from_static("0; url=/");
    let page = Layout::new("Signed in", Visitor::SignedOut).render(&body);
    Ok(Some(([(SET_COOKIE, cookie), (REFRESH, refresh)], page).into_response()))
}

/// Serves `GET /sign-in[?once=..]`: shows the form, or redeems a sign-in code.
pub(crate) async fn form_page(
    State(provider): ProviderState,
    QueryParams(params): QueryParams<SignInParams>,
) -> Result<Response, ErrorPage> {
    let Some(code) = params.once else { return Ok(form(None).into_response()) };
    let text = "This link has expired or was already used. Run `cairn open` for a new one.";
    Ok(start_session(&provider, &code)?.unwrap_or_else(|| rejection(text)))
}

/// Handles `POST /sign-in`: starts a session from a token.
pub(crate) async fn begin(
    State(provider): ProviderState,
    Form(submitted): Form<SignInForm>,
) -> Result<Response, ErrorPage> {
    let text = "This token is invalid or has expired.";
    Ok(start_session(&provider, submitted.token.trim())?.unwrap_or_else(|| rejection(text)))
}

/// Handles `POST /sign-out`: ends the session and clears its cookie.
pub(crate) async fn end(
    State(provider): ProviderState,
    headers: HeaderMap,
) -> Result<Response, ErrorPage> {
    if let Some(session) = session_cookie(&headers, &provider.site.cookie) {
        provider.auth.sign_out(session);
        provider.backup_keys.forget(KeyHolder::of(&headers, Some(session)));
    }
    let expired_cookie = cookie_header(&provider, "", 0)?;
    let location = HeaderValue::from_static("/sign-in");
    Ok((StatusCode::SEE_OTHER, [(SET_COOKIE, expired_cookie), (LOCATION, location)])
        .into_response())
}
