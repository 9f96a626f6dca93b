//! The request enums of release 37b5821. They cannot get new variants or fields.

pub(crate) mod adapter;
pub(crate) mod command;
pub(crate) mod pin_requests;
pub(crate) mod pins;
pub(crate) mod snapshots;
pub(crate) mod tokens;
