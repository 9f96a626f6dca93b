//! The volume's settings: `cairn.toml`, environment, defaults.
//!
//! Flags go over `CAIRN_<SECTION>_<KEY>`, which go over the file, which goes over
//! the defaults. Unknown keys are errors with a hint. The file keeps the user's
//! comments when a verb changes it.

mod commit;
mod hooks;
mod http;
mod load;
mod local_role;
mod memory;
mod runtime_settings;
mod set;

pub(crate) use self::commit::Settings;
pub use self::hooks::HookConfig;
pub use self::http::HttpConfig;
pub use self::load::{
    CheckpointConfig, Config, ConfigError, EventsConfig, LogConfig, MountConfig, Origin,
    StoreConfig, TEMPLATE,
};
pub use self::local_role::{LEAST_CACHE, LocalChange, LocalRole};
pub use self::memory::MemoryPlan;
pub use self::runtime_settings::{CapacityConfig, ReplicationConfig, Upkeep};
