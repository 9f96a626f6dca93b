//! Directory quotas: limits on the bytes and inodes below a directory.

pub(super) mod ledger;
pub(super) mod manage;
