//! The pages that find and restore deleted files and earlier versions.

pub(in crate::api::dashboard) mod browse;
pub(in crate::api::dashboard) mod deleted;
pub(in crate::api::dashboard) mod entries;
pub(in crate::api::dashboard) mod history;
pub(in crate::api::dashboard) mod restore;
pub(in crate::api::dashboard) mod trash;
