//! One file per page of the dashboard.
//!
//! A page's `GET` handler renders it, and its `POST` handler, usually named `change`, runs the
//! action that the pressed button names in the form field `do`.

pub(super) mod activity;
pub(super) mod backends;
pub(super) mod backups;
pub(super) mod cluster;
pub(super) mod events;
pub(super) mod file;
pub(super) mod file_edits;
pub(super) mod files;
pub(super) mod ignore;
pub(super) mod overview;
pub(super) mod past;
pub(super) mod pin;
pub(super) mod pins;
pub(super) mod policies;
pub(super) mod reference;
pub(super) mod sign_in;
pub(super) mod snapshots;
pub(super) mod trends;
pub(super) mod upload;
