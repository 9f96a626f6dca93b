//! The filesystem operations: the methods of `Vfs` that FUSE and the admin layer call.

pub(super) mod atime;
pub(super) mod attr;
pub(super) mod dir;
pub(super) mod directory_cid;
pub(super) mod file;
pub(super) mod graft;
pub(super) mod last_read;
mod orphans;
pub(super) mod policy;
mod quota;
mod snapshots;
mod steps;
mod sync;
mod xattr;
