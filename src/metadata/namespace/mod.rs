//! The POSIX tree: inodes, directory entries, extended attributes, ACLs, snapshots and quotas.
//!
//! The POSIX rules are implemented here once, for every engine.

mod acl;
pub(super) mod checks;
mod cut;
pub(super) mod directory;
pub(super) mod entries;
pub(crate) mod entry_name;
pub(super) mod flags;
pub(super) mod fsck;
pub(super) mod inodes;
pub(super) mod limits;
pub(super) mod origin;
pub(super) mod path_finder;
pub(super) mod permissions;
pub(super) mod quota;
pub(super) mod rename;
pub(super) mod rule_transfer;
pub(super) mod snapshots;
pub(super) mod tree_copy;
pub(super) mod view;
pub(super) mod xattrs;
