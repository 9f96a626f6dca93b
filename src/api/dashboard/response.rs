//! The result types of the page handlers.
//!
//! A handler fails with the same [`Problem`] as an API route. [`ErrorPage`] renders it as HTML.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use cairnfs_base::types::error::Error;
use maud::{Markup, html};

use super::components::{capital, inline_code, sentence};
use super::view::{Layout, Visitor};
use crate::api::error::{Problem, ProblemCode};

/// A rendered page or an error page.
pub(super) type Page = Result<Markup, ErrorPage>;

/// The response to a form submission.
pub(super) type FormResult = Result<Response, ErrorPage>;

/// Responds with a page whose form was rejected and is shown again.
pub(super) fn rejected(page: Markup) -> Response {
    (StatusCode::BAD_REQUEST, page).into_response()
}

/// A [`Problem`] rendered as HTML.
pub(super) struct ErrorPage(pub Problem);

impl From<Problem> for ErrorPage {
    fn from(problem: Problem) -> Self {
        Self(problem)
    }
}

impl From<Error> for ErrorPage {
    fn from(failure: Error) -> Self {
        Self(failure.into())
    }
}

impl IntoResponse for ErrorPage {
    fn into_response(self) -> Response {
        let Self(problem) = self;
        // A problem's own hint is kept. Some default hints are written for API clients, so they are
        // replaced with advice that suits a browser.
        let has_own_hint = problem.hint != problem.code.hint();
        let hint = match problem.code {
            _ if has_own_hint => problem.hint.as_str(),
            ProblemCode::Usage | ProblemCode::MediaType => "go back and check your input",
            ProblemCode::NotFound => "it may have been renamed or deleted",
            ProblemCode::Degraded => "the Backends page shows which backend is unavailable",
            ProblemCode::Damaged => {
                "if this is from a backup, verify it under Backups; otherwise run `cairn fsck`"
            }
            _ => problem.hint.as_str(),
        };

        let body = html! {
            h1 { (inline_code(&capital(&problem.detail))) }
            p { (sentence(hint)) }
            p { a href="/" { "Go to the overview" } }
        };
        let visitor = match problem.code {
            ProblemCode::Unauthenticated => Visitor::SignedOut,
            _ => Visitor::Unidentified,
        };
        (problem.code.status(), Layout::new("Problem", visitor).render(&body)).into_response()
    }
}
