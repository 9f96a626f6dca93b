//! The request and response types of every operation, one file per group.

pub(crate) mod archive;
pub(crate) mod backend;
pub(crate) mod backup;
pub(crate) mod conflict;
pub(crate) mod daemon;
pub(crate) mod files;
pub(crate) mod gc;
pub(crate) mod http;
pub(crate) mod info;
pub(crate) mod maintenance;
pub(crate) mod past;
pub(crate) mod pin_requests;
pub(crate) mod pins;
pub(crate) mod policy;
pub(crate) mod queue;
pub(crate) mod quota;
pub(crate) mod restore_points;
pub(crate) mod schedule;
pub(crate) mod settings;
pub(crate) mod snapshot;
pub(crate) mod status;
