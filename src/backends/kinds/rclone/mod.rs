//! The rclone and Google Drive kinds, which store packs on any remote of rclone.
//!
//! A *remote* is a storage service in rclone's configuration.
//!
//! Each backend runs its own `rclone rcd` (`process`) and calls its remote control API (`remote`).
//! An upload is `operations/copyfile` of a staged file, which returns once the remote has the
//! object. The servers of `rclone serve` are unsuitable: they report faults as missing files, or
//! acknowledge an upload while it is only in their cache.

pub(crate) mod descriptor;
mod error;
pub(crate) mod login;
mod process;
mod remote;
mod settings;
