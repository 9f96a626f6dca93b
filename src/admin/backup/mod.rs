//! The operations that copy data out of a volume and back in: backups, and CAR archives.
//!
//! The formats are implemented in the `archive` layer. These modules connect them to an open
//! volume.

pub mod car_import;
pub(crate) mod create;
pub mod damage;
pub(crate) mod folders;
pub(crate) mod graft;
pub(crate) mod import;
mod intake;
pub(crate) mod interruption;
pub mod locks;
pub mod log;
pub(crate) mod publication;
pub(crate) mod remote;
pub(crate) mod sink;
pub mod target;
pub(crate) mod transfer;
mod unreadable;
