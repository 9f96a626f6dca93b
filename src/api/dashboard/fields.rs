//! The values of a form, and the errors found in them.
//!
//! A handler reads the submitted values from [`Fields`] and marks the invalid ones there. It then
//! renders the form again from the same value, so the user sees their input beside each error.
//!
//! A form that edits saved values carries them in a hidden field, as they were when it was loaded.
//! That tells what the user has changed from what has been changed elsewhere since.

use maud::{Markup, html};
use std::collections::BTreeSet;

use axum::Form;
use axum::extract::{FromRequest, Request};
use percent_encoding::percent_decode_str;
use url::form_urlencoded::{self, Serializer};

use super::response::ErrorPage;
use crate::api::error::{Problem, ProblemCode};

/// The hidden field that holds the values with which a form was loaded.
const LOADED: &str = "loaded";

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

    /// Renders the hidden field that [`Fields::rebase`] reads. A form that shows submitted values is
    /// marked as edited, so that `live.js` leaves it alone.
    pub fn loaded_input(&self) -> Markup {
        let submitted = self.raw(LOADED);
        html! {
            input type="hidden" name=(LOADED) value=(submitted.map_or_else(|| self.encode(), str::to_owned))
                data-edited[submitted.is_some()];
        }
    }

    fn encode(&self) -> String {
        Serializer::new(String::new()).extend_pairs(&self.values).finish()
    }

    /// Returns the trimmed values of `name`, in an order that does not depend on the form's.
    fn value_set(&self, name: &str) -> BTreeSet<&str> {
        let named = self.values.iter().filter(|(key, _)| key == name);
        named.map(|(_, value)| value.trim()).filter(|value| !value.is_empty()).collect()
    }

    /// Returns whether `name` has other values here than in `other`.
    pub fn differs_from(&self, other: &Self, name: &str) -> bool {
        self.value_set(name) != other.value_set(name)
    }

    /// Brings a submitted form up to date with the values that are `saved` now. Each of `names` that
    /// the user has not edited takes the saved value. One that was changed on both sides is marked,
    /// and is accepted if the form is submitted again.
    pub fn rebase<'n>(&mut self, saved: &Self, names: impl IntoIterator<Item = &'n str>) {
        let encoded = self.raw(LOADED).map_or_else(|| saved.encode(), str::to_owned);
        let values = form_urlencoded::parse(encoded.as_bytes()).into_owned().collect();
        let loaded = Self { values, errors: Vec::new() };

        for name in names {
            let saved_values = saved.values_of(name);
            if !self.differs_from(&loaded, name) {
                self.remove(name);
                self.values.extend(saved_values.into_iter().map(|value| (name.to_owned(), value)));
            } else if saved.differs_from(&loaded, name) && saved.differs_from(self, name) {
                let change = match saved_values.join(", ").as_str() {
                    "" => "cleared".to_owned(),
                    text => format!("set to `{text}`"),
                };
                let advice = "save again to replace that";
                self.reject(name, format!("this was {change} after you opened the page; {advice}"));
            }
        }

        self.remove(LOADED);
        self.values.push((LOADED.to_owned(), saved.encode()));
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

#[cfg(test)]
mod tests {
    use super::*;

    fn form(a: &str, b: &str) -> Fields {
        Fields::of([("a", a.to_owned()), ("b", b.to_owned())])
    }

    fn submitted(a: &str, b: &str, loaded: &Fields) -> Fields {
        let mut fields = form(a, b);
        fields.values.push((LOADED.to_owned(), loaded.encode()));
        fields
    }

    #[test]
    fn unedited_field_takes_the_saved_value() {
        let mut fields = submitted("mine", "2", &form("1", "2"));
        fields.rebase(&form("1", "theirs"), ["a", "b"]);
        assert!(fields.is_valid());
        assert_eq!([fields.value("a"), fields.value("b")], ["mine", "theirs"]);
    }

    #[test]
    fn field_changed_on_both_sides_is_rejected_once() {
        let saved = form("theirs", "2");
        let mut fields = submitted("mine", "2", &form("1", "2"));
        fields.rebase(&saved, ["a", "b"]);
        assert!(fields.error("a").unwrap().contains("`theirs`"));

        fields.errors.clear();
        fields.rebase(&saved, ["a", "b"]);
        assert!(fields.is_valid());
        assert_eq!(fields.value("a"), "mine");
    }
}
