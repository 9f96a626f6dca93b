//! Export and import of CAR archives.

mod interruption;
pub(crate) mod transfer;
