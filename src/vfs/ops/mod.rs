//! The filesystem operations: the methods of `Vfs` that FUSE and the admin layer call.

mod acknowledge;
mod atime;
pub(super) mod attr;
pub(super) mod dir;
mod directory_cid;
mod file;
mod flags;
pub(super) mod graft;
mod last_read;
mod orphans;
mod policy;
mod quota;
pub(super) mod rollback;
mod snapshots;
mod steps;
mod sync;
mod xattr;
