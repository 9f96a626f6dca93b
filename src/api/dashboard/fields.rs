//! The values of a form, and the errors found in them.
//!
//! A handler reads the submitted values from [`Fields`] and marks the invalid ones there. It then
//! renders the form again from the same value, so the user sees their input beside each error.

use axum::Form;
use axum::extract::{FromRequest, Request};
use percent_encoding::percent_decode_str;
use url::form_urlencoded::Serializer;

use super::response::ErrorPage;
use crate::api::error::{Problem, ProblemCode};

/// Name-value pairs in form order, from the body of a `POST` or the query of a `GET`. Names may
/// repeat.
#[derive(Default)]
pub(super) struct Fields {
    values: Vec<(String, String)>,
    errors: Vec<FieldError>,
}

/// The reason that a field's value was rejected.
struct FieldError {
    name: String,
    message: String,
}

impl<S: Send + Sync> FromRequest<S> for Fields {
    type Rejection = ErrorPage;

    async fn from_request(request: Request, state: &S) -> Result<Self, ErrorPage> {
        let Form(values) = Form::from_request(request, state)
            .await
            .map_err(|error| Problem::new(ProblemCode::Usage, error.body_text()))?;
        Ok(Self { values, errors: Vec::new() })
    }
}

impl Fields {
    /// Creates a form with these values.
    pub fn of<'n>(values: impl IntoIterator<Item = (&'n str, String)>) -> Self {
        let values = values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        Self { values, errors: Vec::new() }
    }

    /// Returns the first value of `name` as it was typed.
    pub fn raw(&self, name: &str) -> Option<&str> {
        self.values.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns the first value of `name`, trimmed, or an empty string if it is absent.
    pub fn value(&self, name: &str) -> &str {
        self.raw(name).map_or("", str::trim)
    }

    /// Like [`Fields::value`], but returns `None` for an empty value.
    pub fn non_empty(&self, name: &str) -> Option<String> {
        Some(self.value(name)).filter(|value| !value.is_empty()).map(str::to_owned)
    }

    /// Returns all values of `name`.
    pub fn values_of(&self, name: &str) -> Vec<String> {
        let named = self.values.iter().filter(|(key, _)| key == name);
        named.map(|(_, value)| value.clone()).collect()
    }

    /// Returns all names and values, in form order.
    pub fn pairs(&self) -> &[(String, String)] {
        &self.values
    }

    /// Returns the percent-decoded bytes of a hidden path field.
    pub fn path(&self, name: &str) -> Vec<u8> {
        percent_decode_str(self.value(name)).collect()
    }

    /// Encodes the non-empty values of `names` as a query string.
    pub fn query(&self, names: &[&str]) -> String {
        let filled = names.iter().filter_map(|name| Some((name, self.non_empty(name)?)));
        Serializer::new(String::new()).extend_pairs(filled).finish()
    }

    /// Parses an optional field. An invalid value marks the field and yields `None`.
    pub fn parse<T, E: ToString>(
        &mut self,
        name: &str,
        parser: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        match parser(&self.non_empty(name)?) {
            Ok(value) => Some(value),
            Err(error) => {
                self.reject(name, error.to_string());
                None
            }
        }
    }

    /// Drops a value, so that the form does not show it again.
    pub fn remove(&mut self, name: &str) {
        self.values.retain(|(key, _)| key != name);
    }

    /// Marks a field as invalid.
    pub fn reject(&mut self, name: &str, message: impl Into<String>) {
        self.errors.push(FieldError { name: name.to_owned(), message: message.into() });
    }

    /// Returns the error of a field.
    pub fn error(&self, name: &str) -> Option<&str> {
        self.errors.iter().find(|error| error.name == name).map(|error| error.message.as_str())
    }

    /// Returns whether any of `names` is marked, so that a folded section must be open.
    pub fn has_error_in<'n>(&self, names: impl IntoIterator<Item = &'n str>) -> bool {
        names.into_iter().any(|name| self.error(name).is_some())
    }

    /// Returns the name of the first marked field.
    pub fn first_invalid(&self) -> Option<&str> {
        self.errors.first().map(|error| error.name.as_str())
    }

    pub fn is_valid(&self) -> bool {
        self.errors.is_empty()
    }

    /// Returns the error page for an unknown `do` action.
    pub fn unknown(&self) -> ErrorPage {
        let text = format!("unknown action `{}`", self.value("do").escape_debug());
        Problem::new(ProblemCode::Usage, text).hint("go back and use a button on the page").into()
    }
}
