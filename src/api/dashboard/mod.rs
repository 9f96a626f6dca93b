//! Pages for people, rendered here and whole without scripts.
//!
//! A page is a function like that of a route: it asks its [`view::View`] for the typed answer to a
//! command ([`super::answers`]) and gives it the markup of its body; `?` makes a page of a
//! problem. `overview` is the pattern. A form is posted to its own page, which makes the change
//! a job and comes back with what became of it ([`view::View::change`]); the door lets a change in only
//! from our own pages. Styles and scripts are files in `assets`: the policy for content allows
//! nothing inline. Scripts only add to what is there: `live.js` takes the parts of a page that
//! have `data-live` and an id anew.

mod assets;
mod backend_form;
mod chart;
mod components;
mod fields;
mod outcome;
mod pages;
mod response;
mod settings_form;
mod view;

use std::sync::Arc;

use axum::Router;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use maud::{Markup, html};

use self::components::words;
use self::response::Trouble;
use self::view::{frame, layout};
use super::auth::middleware::wants_page;
use super::error::{Problem, ProblemCode};
use super::provider::Provider;

/// What is at no path.
pub(super) async fn nothing(uri: Uri, headers: HeaderMap) -> Response {
    let problem = Problem::new(ProblemCode::NotFound, "there is nothing at this address");
    if wants_page(uri.path(), &headers) {
        return Trouble(problem.hint("the pages above have all that there is")).into_response();
    }
    problem.into_response()
}

/// The pages.
pub(super) fn router() -> Router<Arc<Provider>> {
    Router::new()
        .route("/", get(pages::overview::overview))
        .route("/files", get(pages::files::files).post(pages::files::send))
        .route("/file", get(pages::file::file).post(pages::file::change))
        .route("/pins", get(pages::pins::pins).post(pages::pins::change))
        .route("/pins/{cid}", get(pages::pins::pin))
        .route("/backends", get(pages::backends::backends).post(pages::backends::change))
        .route("/backends/add", get(pages::add_backend::choose).post(pages::add_backend::add))
        .route("/backends/{id}", get(pages::backend::backend).post(pages::backend::change))
        .route("/backends/{id}/remove", get(pages::backend::removal))
        .route("/policies", get(pages::policies::policies).post(pages::policies::change))
        .route("/activity", get(pages::activity::activity).post(pages::activity::change))
        .route("/events", get(pages::activity::events))
        .route("/trends", get(pages::trends::trends).post(pages::trends::change))
        .route("/api", get(pages::reference::reference))
        .route("/sign-in", get(pages::sign_in::ask).post(pages::sign_in::begin))
        .route("/sign-out", post(pages::sign_in::end))
        .route("/assets/{name}", get(assets::asset))
}
