//! Pages for people, rendered here and whole without scripts.
//!
//! A page is a function like that of a route: it asks its [`view::View`] for the typed answer to a
//! command ([`super::answers`]) and gives it the markup of its body; `?` makes a page of a
//! problem. `overview` is the pattern. A form is posted to its own page, which makes the change
//! a job and comes back with what became of it ([`view::View::change`]); the auth middleware
//! accepts a change only from our own pages.
//! Styles and scripts are files in `assets`: the policy for content allows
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
pub(super) mod router;
mod settings_form;
mod view;

pub(super) use self::router::{nothing, router};
