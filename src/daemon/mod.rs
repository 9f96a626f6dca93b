//! Puts the layers together into a volume and runs it.
//!
//! A volume's folder has `volume.json` (identity), `cairn.toml` (settings), `lock`
//! (held with the holder's pid), `control.sock`, `meta/` (engine), `store/`
//! (blocks), `checkpoints/` (Parquet), `events/` (Parquet) and `daemon.log`. One process holds a
//! volume at a time: the daemon of a mount, or a verb that works offline.

pub(crate) mod dispatch;
mod follow;
pub(crate) mod gateway;
mod http;
mod offline;
#[cfg(test)]
mod operator_model;
mod pin_requests;
mod public_cids;
mod run;
mod state;
mod stop_signal;
mod unmount;

pub use self::offline::{Offline, offline};
pub use self::run::{MountRequest, run_mount, run_serve};
pub(crate) use self::run::{run_mount_with, tell};
pub(crate) use crate::admin::backend::membership::add_to_unmounted;
pub use crate::admin::backend::self_test::test_backend;
pub(crate) use crate::admin::conflict::keep_theirs;
pub use crate::admin::status::report::status_json;
pub(crate) use crate::protocol::conflict::{Comparison, ConflictRequest, Difference};
pub(crate) use crate::volume::folder_check::check_folder;
pub use crate::volume::handle::Volume;
pub use crate::volume::identity::{Identity, Lock, default_volume};
pub(crate) use crate::volume::options::check_local;
pub use crate::volume::options::{CreateOptions, RecoverOptions, VolumeMode};
pub(crate) use crate::volume::rebuild::repair_metadata;
pub(crate) use crate::volume::recovery::{Recovery, existing_volumes, recover};
pub(crate) use crate::volume::startup::{Intent, StartOptions};
pub use crate::volume::workers::hooks::hook_name;
