//! The request enums of release 37b5821, which remain for users of the public API.
//!
//! A new variant or field would break those users, so the enums do not change. The crate itself
//! uses the structs in `protocol::operations`, and [`adapter`] converts a command to that form.

pub(crate) mod adapter;
pub mod command;
pub mod pin_requests;
pub mod pins;
pub mod snapshots;
pub mod tokens;
