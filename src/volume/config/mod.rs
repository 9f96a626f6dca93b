//! Volume configuration.
//!
//! Precedence, from highest to lowest: command-line flags, `CAIRN_<SECTION>_<KEY>` environment
//! variables, `cairn.toml`, defaults. An unknown key is an error that suggests the closest match.
//! Commands that change the file preserve the user's comments.

mod access;
mod backups;
mod commit;
mod edit;
mod email;
mod error;
mod hooks;
mod http;
#[cfg(test)]
mod input_tests;
mod keys;
mod load;
mod local_role;
mod memory;
mod normalize;
#[cfg(test)]
mod reference;
mod runtime_settings;
mod sections;
mod set;
mod source;
mod template;
mod value;

pub use self::access::{AccessConfig, FORMER_OWNER_KEY, MOUNT_FLAGS_KEY, RESTRICTIONS};
pub use self::backups::sections::RestorePointsConfig;
pub use self::backups::targets::{BackupTarget, BackupTargets};
pub(crate) use self::email::{EmailConfig, SmtpTls};
pub use self::error::ConfigError;
pub use self::hooks::HookConfig;
pub use self::http::HttpConfig;
pub use self::keys::is_owner_only;
pub use self::load::Origin;
pub use self::load::{MAX_SCHEDULES, Settings};
pub use self::local_role::{LEAST_CACHE, LocalChange, LocalRole};
pub use self::memory::MemoryPlan;
pub use self::runtime_settings::{CapacityConfig, ReplicationConfig, RuntimeSettings};
pub use self::sections::{
    CheckpointConfig, Config, EventsConfig, LogConfig, MountConfig, StoreConfig,
};
pub use self::template::TEMPLATE;
