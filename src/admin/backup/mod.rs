//! Backup and restore through CAR archives.

mod interruption;
pub(crate) mod transfer;
