//! The web dashboard: server-rendered pages that work without JavaScript.
//!
//! A page handler gets typed responses from its [`view::View`] and passes it the markup of the page
//! body; `?` turns a problem into an error page. See `overview` for an example. A form posts to its
//! own page, which runs the change as a job and redirects to show the result
//! ([`view::View::change`]). An invalid value renders the form again, with the field marked
//! ([`fields::Fields::reject`]). The auth middleware rejects cross-origin posts.
//!
//! Styles and scripts live in `assets` because the Content Security Policy forbids inline code.
//! Scripts are progressive enhancements. An element that shows the volume's state has an id and one
//! of two attributes, for `live.js`:
//!
//! - `data-live`: it is fetched again every few seconds, and updated in place.
//! - `data-dated`: fetching it is costly, so the page says at the top when it has become old.

mod assets;
mod backend_form;
mod chart;
mod components;
mod confirm_policy;
mod copies;
mod fields;
mod input;
mod next_step;
mod outcome;
mod pages;
mod reports;
mod response;
pub(super) mod router;
mod settings_form;
mod view;

pub(super) use self::router::{error_page, not_found, router};
