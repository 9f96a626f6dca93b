//! The result types of the page handlers.

use axum::response::{IntoResponse, Response};
use maud::{Markup, html};

use super::components::words;
use super::view::frame;
use crate::api::error::{Problem, ProblemCode};
use crate::protocol::failure::Failure;

/// A rendered page or an error page.
pub(super) type Page = Result<Markup, ErrorPage>;

/// The response to a form submission.
pub(super) type FormResult = Result<Response, ErrorPage>;

/// A [`Problem`] rendered as HTML.
pub(super) struct ErrorPage(pub Problem);

impl From<Problem> for ErrorPage {
    fn from(problem: Problem) -> Self {
        Self(problem)
    }
}

impl From<Failure> for ErrorPage {
    fn from(failure: Failure) -> Self {
        Self(failure.into())
    }
}

impl IntoResponse for ErrorPage {
    fn into_response(self) -> Response {
        let Self(problem) = self;
        let body = html! {
            h1 { (words(&super::outcome::capital(&problem.detail))) }
            p { (super::outcome::sentence(&problem.hint)) }
            p { a href="/" { "Go to the overview" } }
        };
        let is_known = problem.code != ProblemCode::Unauthenticated;
        (problem.code.status(), frame("Problem", None, is_known, &body)).into_response()
    }
}
