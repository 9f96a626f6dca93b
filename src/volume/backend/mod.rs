//! The backends of a volume: opening and unlocking them, merging aliases, removing them, and their
//! monthly spending.

pub mod aliases;
pub mod connect;
pub mod disks;
pub mod keys;
pub mod membership;
pub(super) mod spending;
pub mod unplugged;
