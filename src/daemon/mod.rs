//! Puts the layers together into a volume and runs it.
//!
//! A volume's folder has `volume.json` (identity), `cairn.toml` (settings), `lock`
//! (held with the holder's pid), `control.sock`, `meta/` (engine), `store/`
//! (blocks), `checkpoints/` (Parquet), `events/` (Parquet) and `daemon.log`. One process holds a
//! volume at a time: the daemon of a mount, or a verb that works offline.

mod access;
mod aliases;
mod as_user;
mod backend_test;
mod backends;
mod check;
mod collect;
#[cfg(test)]
mod collect_tests;
mod conflicts;
mod drain;
mod events;
mod evict;
mod file_names;
mod folder_check;
mod gateway;
mod gc;
mod handler;
mod heal;
mod history;
mod hooks;
mod http;
mod identity;
mod idle;
mod interruption;
mod listing;
mod loss;
mod memory;
mod moves;
#[cfg(test)]
mod operator_model;
mod pin_map;
mod pins;
mod place;
mod policy;
mod preview;
mod public_cids;
mod queue;
mod quota;
mod rebuild;
mod recovery;
mod requests;
mod run;
mod safety;
mod saved_settings;
mod settings;
mod snapshots;
mod spending;
mod spool;
mod sql;
mod startup;
mod stats;
mod summary;
mod through;
mod transfer;
mod tree;
mod tree_walk;
mod unmount;
mod unpin;
mod upload;
mod volume;
mod watch;
mod webhook;

pub use self::backend_test::test_backend;
pub(crate) use self::backends::add_to_unmounted;
pub(crate) use self::conflicts::{Comparison, ConflictRequest, Difference, keep_theirs};
pub(crate) use self::folder_check::check_folder;
pub use self::handler::{Offline, offline, status_json};
pub use self::hooks::hook_name;
pub use self::identity::{Identity, Lock, default_volume};
pub(crate) use self::rebuild::repair_metadata;
pub(crate) use self::recovery::{Recovery, existing_volumes, recover};
pub use self::run::{MountRequest, run_mount, run_serve};
pub(crate) use self::run::{run_mount_with, tell};
pub(crate) use self::startup::{Intent, StartOptions};
pub(crate) use self::volume::check_local;
pub use self::volume::{CreateOptions, RecoverOptions, Volume, VolumeMode};
