//! `cairn backup`: creates, lists, verifies, mounts, restores and prunes backups.

pub(super) mod args;
pub(super) mod command;
pub(super) mod create;
mod destination;
mod mount;
pub(super) mod plaintext;
pub(super) mod select;
mod text;
