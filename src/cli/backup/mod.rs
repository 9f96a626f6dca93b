//! `cairn backup`: creates, lists, verifies, restores and prunes backups.

pub(super) mod args;
pub(super) mod command;
mod mount;
pub(super) mod plaintext;
mod text;
