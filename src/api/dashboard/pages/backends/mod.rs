//! The pages that list, add, change and empty backends.

pub(in crate::api::dashboard) mod add;
pub(in crate::api::dashboard) mod detail;
pub(in crate::api::dashboard) mod drain;
pub(in crate::api::dashboard) mod list;
pub(in crate::api::dashboard) mod moves;
