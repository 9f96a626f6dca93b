//! The filesystem operations that FUSE and the admin layer call.

pub(super) mod attr;
pub(super) mod dir;
pub(super) mod directory_cid;
pub(super) mod file;
pub(super) mod file_sync;
pub(super) mod graft;
pub(super) mod orphans;
pub(super) mod snapshots;
pub(super) mod sync;
mod tree_sync;
pub(super) mod write;
pub(super) mod xattr;
