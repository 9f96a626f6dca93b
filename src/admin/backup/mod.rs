//! Backup and restore through CAR archives.

pub(crate) mod create;
mod interruption;
pub(crate) mod transfer;
