//! Compressed and encrypted packs. See `src/docs/reference/encryption-format.md`.
//!
//! An encoded pack is a CAR pack in zstd `frames`, optionally inside an age file (`age_payload`).
//! The index holds offsets into the CAR, and the `decoder` maps them to stored ranges.

pub(crate) mod age_payload;
pub mod age_stream;
pub(super) mod decoder;
pub(crate) mod encoding;
pub(crate) mod frames;
mod reencrypt;
