//! What forms post.

use axum::Form;
use axum::extract::{FromRequest, Request};
use percent_encoding::percent_decode_str;

use super::response::ErrorPage;
use crate::api::error::{Problem, ProblemCode};

/// Names and values, in the form's order; a name may come more than once.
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
    /// None: a form that was not filled in.
    pub fn empty() -> Self {
        Self(Vec::new())
    }

    #[cfg(test)]
    pub fn of(fields: Vec<(String, String)>) -> Self {
        Self(fields)
    }

    /// The value without blanks around it; empty where there is none.
    pub fn one(&self, name: &str) -> &str {
        self.0.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value.trim())
    }

    /// The same; `None` where it is empty.
    pub fn some(&self, name: &str) -> Option<String> {
        Some(self.one(name)).filter(|value| !value.is_empty()).map(str::to_owned)
    }

    /// All values of a name.
    pub fn all(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(known, _)| known == name).map(|(_, value)| value.clone()).collect()
    }

    /// A path that stands there as in a URL.
    pub fn path(&self, name: &str) -> Vec<u8> {
        percent_decode_str(self.one(name)).collect()
    }

    /// Of a button that the page does not have.
    pub fn unknown(&self) -> ErrorPage {
        let text = format!("`{}` is nothing that this page can do", self.one("do").escape_debug());
        Problem::new(ProblemCode::Usage, text).hint("go back, and use one of its buttons").into()
    }
}
