//! The request and response types of every operation, one file per group.

pub mod archive;
pub mod backend;
pub mod backup;
pub mod conflict;
pub mod daemon;
pub mod files;
pub mod gc;
pub mod http;
pub mod info;
pub mod maintenance;
pub mod past;
pub mod pin_requests;
pub mod pins;
pub mod policy;
pub mod queue;
pub mod quota;
pub mod restore_points;
pub mod schedule;
pub mod settings;
pub mod snapshot;
pub mod status;
