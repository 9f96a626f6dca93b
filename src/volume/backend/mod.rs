//! The backends of a volume: opening and unlocking them, merging aliases, removing them, and their
//! monthly spending.

pub(crate) mod aliases;
pub(crate) mod connect;
pub(crate) mod disks;
pub(crate) mod keys;
pub(crate) mod membership;
pub(super) mod spending;
pub(crate) mod unplugged;
