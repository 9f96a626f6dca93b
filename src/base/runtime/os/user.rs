//! Cached lookup of a local user and their groups, and the base directories of this process's user.

use std::collections::HashMap;
use std::ffi::CString;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::unistd::{Gid, Uid, User as PasswdEntry, geteuid, getgrouplist};
use parking_lot::Mutex;

use crate::types::error::{Result, usage};

/// Lifetime of a cache entry. It is short so that changes in group membership apply quickly.
const CACHE_TTL: Duration = Duration::from_mins(1);
/// Maximum number of cached users.
const CACHE_ENTRIES: usize = 128;

struct CachedUser {
    looked_up_at: Instant,
    user: Arc<User>,
}

/// A local user, as needed for file permission checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The numeric user id.
    pub uid: u32,
    /// Group ids, starting with the primary group.
    pub groups: Vec<u32>,
}

impl User {
    /// Looks up a user by name or numeric id. Queries the system's user database, which may block.
    ///
    /// # Errors
    /// Fails if the user does not exist or the lookup fails.
    pub fn find(name: &str) -> Result<Arc<Self>, String> {
        static CACHE: Mutex<Option<HashMap<String, CachedUser>>> = Mutex::new(None);

        if let Some(cached) = CACHE.lock().get_or_insert_default().get(name)
            && cached.looked_up_at.elapsed() < CACHE_TTL
        {
            return Ok(Arc::clone(&cached.user));
        }

        let user = Arc::new(Self::look_up(name)?);
        let mut cache = CACHE.lock();
        let cache = cache.get_or_insert_default();
        if cache.len() >= CACHE_ENTRIES {
            cache.clear();
        }
        cache.insert(
            name.to_owned(),
            CachedUser { looked_up_at: Instant::now(), user: Arc::clone(&user) },
        );
        Ok(user)
    }

    /// Queries the user database. `name` is taken as a numeric id only if no user has that name.
    fn look_up(name: &str) -> Result<Self> {
        let lookup_error = |error: nix::Error| usage(format!("user `{name}`: {error}"));
        let by_name = PasswdEntry::from_name(name).map_err(lookup_error)?;
        let entry = match (by_name, name.parse()) {
            (None, Ok(uid)) => PasswdEntry::from_uid(Uid::from_raw(uid)).map_err(lookup_error)?,
            (found, _) => found,
        };
        let entry =
            entry.ok_or_else(|| usage(format!("no user named `{name}` on this machine")))?;
        Self::from_entry(entry)
    }

    /// Returns the user with this id, if the user database has one. The result is not cached.
    pub fn with_id(uid: u32) -> Result<Option<Self>> {
        PasswdEntry::from_uid(Uid::from_raw(uid)).map_err(usage)?.map(Self::from_entry).transpose()
    }

    fn from_entry(entry: PasswdEntry) -> Result<Self> {
        let c_name = CString::new(entry.name.as_str()).map_err(usage)?;
        let gids = getgrouplist(&c_name, entry.gid);
        let gids = gids.map_err(|error| usage(format!("user `{}`: {error}", entry.name)))?;
        let others = gids.into_iter().filter(|gid| *gid != entry.gid);
        let groups = std::iter::once(entry.gid).chain(others).map(Gid::as_raw).collect();
        Ok(Self { uid: entry.uid.as_raw(), groups })
    }
}

/// Returns the directory that an environment variable names, unless the path is relative or belongs
/// to another user, as after `sudo -E`. If it does not exist yet, its nearest ancestor decides.
fn own_directory(variable: &str) -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os(variable)?);
    let existing = path.ancestors().find_map(|path| fs::metadata(path).ok())?;
    (path.is_absolute() && existing.uid() == geteuid().as_raw()).then_some(path)
}

/// Returns this user's home directory. System services and mount helpers run without `HOME`, so the
/// user database is the fallback.
fn home_directory() -> Option<PathBuf> {
    if let Some(home) = own_directory("HOME") {
        return Some(home);
    }
    let entry = PasswdEntry::from_uid(geteuid()).ok().flatten()?;
    Some(entry.dir)
}

/// Returns the XDG base directory that `variable` names, or else the path `in_home` below the home
/// directory.
pub fn base_directory(variable: &str, in_home: &str) -> io::Result<PathBuf> {
    if let Some(directory) = own_directory(variable) {
        return Ok(directory);
    }
    let home = home_directory()
        .ok_or_else(|| io::Error::new(ErrorKind::NotFound, "this user has no home directory"))?;
    Ok(home.join(in_home))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_found_by_name_or_uid() {
        let root = User::find("root").unwrap();
        assert_eq!((root.uid, root.groups[0]), (0, 0));
        assert_eq!(User::find("0").unwrap(), root);
        assert!(User::find("nobody-of-that-name").unwrap_err().contains("no user"));
    }
}
