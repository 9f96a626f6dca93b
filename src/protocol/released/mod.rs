//! The request enums of release 37b5821, which remain for users of the public API.
//!
//! A new variant or field would break those users, so the enums do not change. The crate itself
//! uses the structs in `protocol::operations`, and [`adapter`] converts a command to that form.

pub(crate) mod adapter;
pub(crate) mod command;
pub(crate) mod pin_requests;
pub(crate) mod pins;
pub(crate) mod snapshots;
pub(crate) mod tokens;
