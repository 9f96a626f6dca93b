//! The rclone and Google Drive kinds, which store packs on any remote of rclone.
//!
//! Each backend runs its own `rclone rcd` (`process`) and calls its remote control API (`remote`).
//! An upload is `operations/copyfile` of a staged file, which returns once the remote has the
//! object. rclone's servers are unsuitable: they report faults as missing files, or acknowledge
//! from a cache.

pub(crate) mod descriptor;
mod error;
pub(crate) mod login;
mod process;
mod remote;
mod settings;
