//! The volume's settings: `cairn.toml`, environment, defaults.
//!
//! Flags go over `CAIRN_<SECTION>_<KEY>`, which go over the file, which goes over
//! the defaults. Unknown keys are errors with a hint. The file keeps the user's
//! comments when a verb changes it.

mod commit;
mod edit;
mod error;
mod hooks;
mod http;
mod load;
mod local_role;
mod memory;
mod runtime_settings;
mod sections;
mod set;
mod template;

pub use self::error::ConfigError;
pub use self::hooks::HookConfig;
pub use self::http::HttpConfig;
pub use self::load::Origin;
pub(crate) use self::load::Settings;
pub use self::local_role::{LEAST_CACHE, LocalChange, LocalRole};
pub use self::memory::MemoryPlan;
pub use self::runtime_settings::{CapacityConfig, ReplicationConfig, Upkeep};
pub use self::sections::{
    CheckpointConfig, Config, EventsConfig, LogConfig, MountConfig, StoreConfig,
};
pub use self::template::TEMPLATE;
