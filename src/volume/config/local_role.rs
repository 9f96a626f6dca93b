//! The role of the local store: a full replica, or a cache of the backends.

use std::str::FromStr;

use cairnfs_base::types::ByteSize;
use cairnfs_base::types::macros::named_enum;
use serde::{Deserialize, Serialize};

/// Minimum cache size in bytes. Packs and in-progress writes would fill a smaller cache.
pub const LEAST_CACHE: u64 = 16 << 20;

named_enum! {
    /// The role of the local store.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum LocalRole {
        /// Stores the first replica of all data.
        #[default]
        Replica = "replica",
        /// Caches data from the backends, and does not count as a replica.
        Cache = "cache",
    }
}

impl FromStr for LocalRole {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim().to_ascii_lowercase().as_str() {
            "replica" => Ok(Self::Replica),
            "cache" => Ok(Self::Cache),
            _ => Err(format!("`{text}` is not a role: use replica or cache")),
        }
    }
}

/// A change to the local store's settings. `None` fields are left unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalChange {
    /// The new role.
    pub role: Option<LocalRole>,
    /// The new cache size.
    pub cache_bytes: Option<ByteSize>,
}

impl LocalChange {
    /// Returns the role that results from applying this change to the current role `current`.
    ///
    /// # Errors
    /// Fails if a cache size is given for a replica, or is below the minimum.
    pub fn check(&self, current: LocalRole) -> Result<LocalRole, String> {
        let role = self.role.unwrap_or(current);
        match self.cache_bytes {
            Some(_) if role == LocalRole::Replica => {
                Err("--cache-size applies only to a cache; add --local-role cache or omit it"
                    .into())
            }
            Some(size) if size < ByteSize(LEAST_CACHE) => Err(format!(
                "--cache-size {size}: a cache needs at least {}",
                ByteSize(LEAST_CACHE)
            )),
            _ => Ok(role),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, TEMPLATE};

    #[test]
    fn role_is_saved_and_size_requires_cache() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(Config::path(dir.path()), TEMPLATE).unwrap();
        let change =
            LocalChange { role: Some(LocalRole::Cache), cache_bytes: Some(ByteSize(20 << 30)) };
        assert_eq!(change.check(LocalRole::Replica), Ok(LocalRole::Cache));
        Config::set_local(dir.path(), &change).unwrap();
        let (config, _) = Config::load(dir.path()).unwrap();
        assert_eq!(config.store.role, LocalRole::Cache);
        assert_eq!(config.store.cache_bytes.0, 20 << 30);

        let text = std::fs::read_to_string(Config::path(dir.path())).unwrap();
        assert!(text.contains("# A pack is sealed at this size."));

        let size = |bytes| LocalChange { role: None, cache_bytes: Some(ByteSize(bytes)) };
        assert!(size(1 << 30).check(LocalRole::Replica).unwrap_err().contains("--local-role"));
        assert_eq!(size(1 << 30).check(LocalRole::Cache), Ok(LocalRole::Cache));
        assert!(size(1 << 20).check(LocalRole::Cache).unwrap_err().contains("16.0 MiB"));
        assert!("disk".parse::<LocalRole>().unwrap_err().contains("replica or cache"));
        std::fs::write(
            Config::path(dir.path()),
            "[store]\nrole = \"cache\"\ncache_bytes = \"1MiB\"\n",
        )
        .unwrap();

        let error = Config::load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("store.cache_bytes"), "{error}");
    }
}
