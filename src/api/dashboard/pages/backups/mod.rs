//! The pages for schedules, backups and the earlier versions of files.

pub(in crate::api::dashboard) mod schedules;
pub(in crate::api::dashboard) mod target;
pub(in crate::api::dashboard) mod versions;
