//! `cairn doctor`: checks the host, the volume directory and the backends, and says how to fix what
//! it finds. It repairs nothing.

mod backends;
pub(super) mod command;
mod directory;
mod finding;
mod host;
