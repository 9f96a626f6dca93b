//! The arguments of the command line, as clap types. Their doc comments are the help text.

pub(super) mod local_store;
pub(super) mod mount;
pub(super) mod path;
pub(super) mod secrets;
pub(super) mod target;
pub(super) mod time;
pub(super) mod tree;
