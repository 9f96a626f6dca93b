//! The web dashboard: server-rendered pages that work without JavaScript.
//!
//! A page handler gets typed command responses ([`super::answers`]) from its [`view::View`] and
//! passes it the markup of the page body; `?` turns a problem into an error page. See `overview`
//! for an example. A form posts to its own page, which runs the change as a job and redirects to
//! show the result ([`view::View::change`]). An invalid value renders the form again, with the
//! field marked ([`fields::Fields::reject`]). The auth middleware rejects cross-origin posts.
//!
//! Styles and scripts live in `assets` because the Content Security Policy forbids inline code.
//! Scripts are progressive enhancements: `live.js` refreshes the elements that have `data-live` and
//! an id.

mod action;
mod assets;
mod backend_form;
mod chart;
mod components;
mod confirm_policy;
mod copies;
mod fields;
mod input;
mod outcome;
mod pages;
mod reports;
mod response;
pub(super) mod router;
mod settings_form;
mod view;

pub(super) use self::router::{not_found, router};
