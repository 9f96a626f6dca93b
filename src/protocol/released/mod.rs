//! The request enums of release 37b5821. They cannot get new variants or fields.

pub(crate) mod pins;
pub(crate) mod snapshots;
