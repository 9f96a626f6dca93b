//! The pages for schedules and backups.

pub(in crate::api::dashboard) mod create;
pub(in crate::api::dashboard) mod schedules;
pub(in crate::api::dashboard) mod target;
mod unlock;
