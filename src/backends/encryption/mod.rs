//! Encrypted backends. See `src/docs/design/storage.md` and
//! `src/docs/reference/encryption-format.md`.
//!
//! A volume has one `keyring` with all of its keys, which the `key_store` keeps unlocked in the
//! volume folder. Each encrypted backend also holds it in a `key_file`, encrypted once for each
//! credential that may open it.
//!
//! Blocks are encrypted by the pack layout, which stores many of them in one object. This module
//! protects the rest: the `head` that records deleted blocks and retired packs, the `names` that
//! point to CIDs, and the `journal` of recent changes. A `session` is the state that they share,
//! and `base` is the backend below the pack layout.

mod age_keys;
mod base;
pub mod credential;
mod epoch;
mod head;
mod journal;
pub mod key_file;
pub mod key_store;
pub mod keyring;
pub mod merge;
mod names;
pub mod open;
pub mod passphrase;
mod session;
mod signed;
pub mod state;
mod storage;
#[cfg(test)]
mod tests;
mod unixfs;
