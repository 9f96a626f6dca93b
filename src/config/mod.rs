//! The volume's settings: `cairn.toml`, environment, defaults.
//!
//! Flags go over `CAIRN_<SECTION>_<KEY>`, which go over the file, which goes over
//! the defaults. Unknown keys are errors with a hint. The file keeps the user's
//! comments when a verb changes it.

mod commit;
mod hooks;
mod http;
mod load;
mod memory;
mod role;
mod set;
mod upkeep;

pub(crate) use self::commit::Settings;
pub use self::hooks::HookConfig;
pub use self::http::HttpConfig;
pub use self::load::{
    CheckpointConfig, Config, ConfigError, EventsConfig, LogConfig, MountConfig, Origin,
    StoreConfig, TEMPLATE,
};
pub use self::memory::MemoryPlan;
pub use self::role::{LEAST_CACHE, LocalChange, LocalRole};
pub use self::upkeep::{CapacityConfig, ReplicationConfig, Upkeep};
