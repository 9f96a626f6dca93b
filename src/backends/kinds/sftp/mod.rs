//! The SFTP backend, which stores one file per block in a remote directory.
//!
//! The layout matches the directory backend (`cairn-backend.json`, `blocks/<xx>/<cid>`,
//! `names/<name>`, `packs/`, `tmp/`), so the server can open the same backend by its local path. A
//! block is written to `tmp`, synced (fsync@openssh.com) and renamed (posix-rename@openssh.com),
//! and then its directory is synced.
//!
//! `settings` builds the `ssh` command, `connection` speaks the protocol through it, and `pool`
//! keeps as many connections as are needed. `root` opens the directory and syncs it, and `objects`
//! presents it as an object store.
//!
//! The protocol is draft-ietf-secsh-filexfer-02 (version 3), with the extensions in section 4 of
//! `OpenSSH`'s PROTOCOL.

mod connection;
pub(crate) mod descriptor;
mod error;
mod objects;
mod pool;
mod root;
mod settings;
#[cfg(test)]
mod tests;
