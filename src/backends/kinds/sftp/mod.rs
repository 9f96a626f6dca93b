//! A folder behind SFTP as a backend: one file a block, as in a directory.
//!
//! The layout is a directory's (`cairn-backend.json`, `blocks/<xx>/<cid>`, `names/<name>`,
//! `packs/`, `tmp/`), so the same place can be named from the machine that has it. A block is
//! written to `tmp`, flushed (fsync@openssh.com), renamed (posix-rename@openssh.com) and
//! its folder flushed. Protocol: draft-ietf-secsh-filexfer-02 (version 3), with the
//! extensions of OpenSSH's PROTOCOL, section 4.

mod backend;
mod blocks;
mod connection;
mod error;
mod names;
mod packs;
mod root;
mod settings;
#[cfg(test)]
mod tests;

pub(crate) use self::backend::SftpBackend;
pub(crate) use self::settings::{AUTH_HELP, SftpSettings};
