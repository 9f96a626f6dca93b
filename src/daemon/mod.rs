//! The process that serves a volume through a FUSE mount, the control socket and HTTP.
//!
//! [`run_mount`] and [`run_serve`] open the volume, start its workers and block until it is
//! unmounted or a signal arrives. Requests from the socket and from HTTP reach the same
//! dispatcher, which calls the operation in the `admin` layer. [`offline()`] runs that dispatcher
//! inside the calling process when no daemon holds the volume.
//!
//! A request holds a reference to the volume only while it runs. To stop, the daemon drops the
//! shared reference, so that new requests fail as busy, waits for the running ones and closes the
//! volume.
//!
//! A follower's daemon also applies the writer's changes (`tail`). A cluster's node replaces the
//! volume when its role changes (`sessions`), and forwards some requests (`placement`).

pub(crate) mod backup_mount;
pub(crate) mod cluster;
mod desktop;
mod dispatch;
mod follow;
mod gateway;
mod handler;
mod http;
pub(crate) mod log_file;
mod mount_flags;
mod offline;
#[cfg(test)]
mod operator_model;
mod pin_requests;
mod placement;
mod public_cids;
mod run;
mod service_manager;
mod sessions;
mod state;
mod stop_signal;
mod tail;
mod unmount;

pub use cairnfs_volume::VolumeMode;
pub use cairnfs_volume::identity::Identity;

pub(crate) use self::cluster::join::has_joined;
pub(crate) use self::offline::offline;
pub use self::run::{MountRequest, run_mount};
pub(crate) use self::run::{Sharing, notify_parent, run_mount_with, run_serve};
