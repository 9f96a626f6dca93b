//! Several mounts of one volume, of which an elected one writes. See `src/docs/design/clusters.md`.
//!
//! etcd holds the members and the leader (`etcd`, `directory`). A [`node::Node`] keeps its lease
//! and its view of them current (`lease`), and the `elector` changes the volume's session to match.
//! The nodes talk to each other directly (`peer`): to forward changes (`forward`), to wake
//! followers, to copy journal records and blocks (`workers`), and to share `keys` and `settings`.
//!
//! An election only decides who tries to write. Safety rests on the claims at the backends.

mod commands;
mod directory;
pub(super) mod elector;
mod etcd;
mod etcd_members;
mod exposure;
pub(super) mod forward;
pub(crate) mod join;
mod keys;
mod lease;
mod mount_link;
pub(super) mod node;
mod peer;
pub(super) mod service;
pub(super) mod settings;
mod store_access;
mod stores;
pub(crate) mod url;
mod workers;
