//! Extractor for URL-encoded form bodies.

use axum::Form;
use axum::extract::{FromRequest, Request};
use percent_encoding::percent_decode_str;

use super::response::ErrorPage;
use crate::api::error::{Problem, ProblemCode};

/// Submitted name-value pairs in form order. Names may repeat.
pub(super) struct Fields(Vec<(String, String)>);

impl<S: Send + Sync> FromRequest<S> for Fields {
    type Rejection = ErrorPage;

    async fn from_request(request: Request, state: &S) -> Result<Self, ErrorPage> {
        let Form(fields) = Form::from_request(request, state)
            .await
            .map_err(|error| Problem::new(ProblemCode::Usage, error.body_text()))?;
        Ok(Self(fields))
    }
}

impl Fields {
    /// Returns an empty form.
    pub fn empty() -> Self {
        Self(Vec::new())
    }

    #[cfg(test)]
    pub fn of(fields: Vec<(String, String)>) -> Self {
        Self(fields)
    }

    /// Returns the first value of `name`, trimmed, or an empty string if it is absent.
    pub fn one(&self, name: &str) -> &str {
        self.0.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value.trim())
    }

    /// Like [`Fields::one`], but returns `None` for an empty value.
    pub fn some(&self, name: &str) -> Option<String> {
        Some(self.one(name)).filter(|value| !value.is_empty()).map(str::to_owned)
    }

    /// Returns all values of `name`.
    pub fn all(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(known, _)| known == name).map(|(_, value)| value.clone()).collect()
    }

    /// Returns the percent-decoded bytes of a path field.
    pub fn path(&self, name: &str) -> Vec<u8> {
        percent_decode_str(self.one(name)).collect()
    }

    /// Returns the error page for an unknown `do` action.
    pub fn unknown(&self) -> ErrorPage {
        let text = format!("unknown action `{}`", self.one("do").escape_debug());
        Problem::new(ProblemCode::Usage, text).hint("go back and use a button on the page").into()
    }
}
