//! Cached lookup of a local user and their groups.

use std::collections::HashMap;
use std::ffi::CString;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::unistd::{Gid, Uid, User as Entry, getgrouplist};
use parking_lot::Mutex;

/// So long a user is taken for what it was: who leaves a group is soon out of it.
const CACHE_TTL: Duration = Duration::from_mins(1);
/// Users that are remembered.
const CACHE_ENTRIES: usize = 128;

/// A user of this machine, as files know one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The user's number.
    pub uid: u32,
    /// Of its groups; its own comes first.
    pub groups: Vec<u32>,
}

impl User {
    /// By name, or by number. Asks the machine's databases, which may take its time.
    ///
    /// # Errors
    /// When there is none.
    pub fn find(name: &str) -> Result<Arc<Self>, String> {
        static CACHE: Mutex<Option<HashMap<String, (Instant, Arc<User>)>>> = Mutex::new(None);
        if let Some((since, user)) = CACHE.lock().get_or_insert_default().get(name)
            && since.elapsed() < CACHE_TTL
        {
            return Ok(Arc::clone(user));
        }
        let user = Arc::new(Self::look_up(name)?);
        let mut known = CACHE.lock();
        let known = known.get_or_insert_default();
        if known.len() >= CACHE_ENTRIES {
            known.clear();
        }
        known.insert(name.to_owned(), (Instant::now(), Arc::clone(&user)));
        Ok(user)
    }

    fn look_up(name: &str) -> Result<Self, String> {
        let of_machine = |error: nix::Error| format!("user `{name}`: {error}");
        let by_name = Entry::from_name(name).map_err(of_machine)?;
        let entry = match (by_name, name.parse()) {
            (None, Ok(uid)) => Entry::from_uid(Uid::from_raw(uid)).map_err(of_machine)?,
            (found, _) => found,
        };
        let entry = entry.ok_or_else(|| format!("this machine has no user `{name}`"))?;
        let called = CString::new(entry.name).map_err(|error| error.to_string())?;
        let all = getgrouplist(&called, entry.gid).map_err(of_machine)?;
        let others = all.into_iter().filter(|gid| *gid != entry.gid);
        let groups = std::iter::once(entry.gid).chain(others).map(Gid::as_raw).collect();
        Ok(Self { uid: entry.uid.as_raw(), groups })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_known_by_name_and_by_number() {
        let root = User::find("root").unwrap();
        assert_eq!((root.uid, root.groups[0]), (0, 0));
        assert_eq!(User::find("0").unwrap(), root);
        assert!(User::find("nobody-of-that-name").unwrap_err().contains("no user"));
    }
}
