//! `[access]`: what the files of a volume, its API tokens and the other nodes may do on this
//! machine.
//!
//! | key | what it decides |
//! |---|---|
//! | `mount_flags` | which of `nosuid`, `nodev` and `noexec` every mount gets |
//! | `former_owner` | whose files a mount shows as those of its user; see [`OwnerMap`] |
//! | `http_sources` | which sources of credentials an HTTP client may give to a backend |
//! | `trust_network` | whether other nodes are trusted although etcd does not authenticate them |

use cairnfs_vfs::fuse::{FileOwner, OwnerMap};
use serde::{Deserialize, Serialize};

use cairnfs_base::types::printable;

use super::error::InvalidSetting;

pub(super) const SECTION: &str = "access";
pub const MOUNT_FLAGS_KEY: &str = "access.mount_flags";
pub const FORMER_OWNER_KEY: &str = "access.former_owner";
const HTTP_SOURCES_KEY: &str = "access.http_sources";
/// The flags that `mount_flags` can have.
pub const RESTRICTIONS: [&str; 3] = ["nosuid", "nodev", "noexec"];
const NO_FLAGS: &str = "none";

/// The `[access]` section. Its settings are described in the table in `config::keys`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AccessConfig {
    mount_flags: String,
    former_owner: String,
    http_sources: Vec<String>,
    pub trust_network: bool,
}

impl AccessConfig {
    /// Returns the value of `mount_flags` for these flags.
    pub fn mount_flags_text(flags: &[&str]) -> String {
        if flags.is_empty() { NO_FLAGS.to_owned() } else { flags.join(",") }
    }

    fn flag_words(&self) -> impl Iterator<Item = &str> {
        self.mount_flags.split([',', ' ']).filter(|word| !word.is_empty())
    }

    /// Returns the flags that every mount gets, or `None` if nobody has set them.
    pub fn mount_flags(&self) -> Option<Vec<&'static str>> {
        // An empty setting means "not set", whereas `none` yields an empty list.
        self.flag_words().next()?;

        let is_set = |flag: &&str| self.flag_words().any(|word| word.eq_ignore_ascii_case(flag));
        Some(RESTRICTIONS.into_iter().filter(is_set).collect())
    }

    /// Returns the mapping of ids that `former_owner` selects. It changes no id if that is not set.
    pub fn owner_map(&self) -> OwnerMap {
        FileOwner::parse(&self.former_owner).map(OwnerMap::to_this_user).unwrap_or_default()
    }

    /// Returns whether an HTTP client may give a backend the `setting`, in the form `KEY=VALUE`.
    ///
    /// `*` allows everything. A pattern that ends in `*` allows what starts with it, unless the
    /// remainder contains `..`, which could lead out of an allowed directory.
    pub fn allows_source(&self, setting: &str) -> bool {
        self.http_sources.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some("") => true,
            Some(prefix) => setting.strip_prefix(prefix).is_some_and(|rest| !rest.contains("..")),
            None => pattern == setting,
        })
    }

    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        self.check_former_owner()?;
        self.check_mount_flags()?;
        self.check_http_sources()
    }

    fn check_former_owner(&self) -> Result<(), InvalidSetting> {
        if !self.former_owner.is_empty() && FileOwner::parse(&self.former_owner).is_none() {
            let reason = format!(
                "{FORMER_OWNER_KEY}: `{}` is not a user id and a group id, such as 1000:1000",
                printable(&self.former_owner)
            );
            return Err(InvalidSetting::new(FORMER_OWNER_KEY, reason));
        }

        Ok(())
    }

    fn check_mount_flags(&self) -> Result<(), InvalidSetting> {
        let is_known = |word: &&str| {
            RESTRICTIONS.iter().chain(&[NO_FLAGS]).any(|flag| word.eq_ignore_ascii_case(flag))
        };
        if let Some(word) = self.flag_words().find(|word| !is_known(word)) {
            let reason = format!(
                "{MOUNT_FLAGS_KEY}: `{}` is not one of nosuid, nodev, noexec and none",
                printable(word)
            );
            return Err(InvalidSetting::new(MOUNT_FLAGS_KEY, reason));
        }

        Ok(())
    }

    fn check_http_sources(&self) -> Result<(), InvalidSetting> {
        let lacks_name = |pattern: &&String| *pattern != "*" && !pattern.contains('=');
        if let Some(pattern) = self.http_sources.iter().find(lacks_name) {
            let reason = format!(
                "{HTTP_SOURCES_KEY}: `{}` lacks the name of its setting; write it as in a URL, \
                 such as auth=file:/etc/cairn/s3.keys",
                printable(pattern)
            );
            return Err(InvalidSetting::new(HTTP_SOURCES_KEY, reason));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_allows_only_its_sources() {
        let http_sources = ["auth=file:/keys/*", "profile=backup"].map(String::from).to_vec();
        let access = AccessConfig { http_sources, ..AccessConfig::default() };
        for setting in ["auth=file:/keys/s3", "profile=backup"] {
            assert!(access.allows_source(setting), "{setting}");
        }
        for setting in ["auth=file:/keys/../root/x", "program=/keys/s3", "profile=backup2"] {
            assert!(!access.allows_source(setting), "{setting}");
        }
    }
}
