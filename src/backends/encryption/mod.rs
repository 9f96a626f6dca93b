//! Encrypted backends. See `src/docs/design/storage.md` and
//! `src/docs/reference/encryption-format.md`.
//!
//! A volume has one `keyring`, which its `key_store` keeps unlocked in the volume folder. Each
//! encrypted backend holds it in a `key_file`, once per slot. The pack layout encrypts the blocks,
//! and this module protects the rest: the pack `head`, the `names` and the `journal`. A `session`
//! is the state that they share, and `base` is the backend below the pack layout.

mod age_keys;
mod base;
pub(crate) mod credential;
mod epoch;
mod head;
mod journal;
pub(crate) mod key_file;
pub(crate) mod key_store;
pub(crate) mod keyring;
pub(crate) mod merge;
mod names;
pub(crate) mod open;
pub(crate) mod passphrase;
mod session;
mod signed;
pub(crate) mod state;
mod storage;
#[cfg(test)]
mod tests;
mod unixfs;
