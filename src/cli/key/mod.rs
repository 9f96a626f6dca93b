//! `cairn key`, and the prompts of the commands that create or need keys.

pub(super) mod command;
pub(super) mod passphrase;
pub(super) mod plaintext;
pub(super) mod setup;
