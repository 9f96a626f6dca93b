//! The keys of the backup targets that were unlocked in the dashboard. They are kept only in
//! memory, and serve only the session or token that supplied them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_backends::node::auth::credentials::bearer_token;
use cairnfs_base::types::cid::sha256;
use cairnfs_volume::protocol::operations::backup::TypedKey;
use parking_lot::Mutex;

/// A key expires when it has not been used for this time.
const IDLE_LIMIT: Duration = Duration::from_mins(15);
/// Maximum number of keys. A further key evicts the one that was added first.
const CAPACITY: usize = 64;

/// Identifies the client that a key belongs to, by the digest of its token or session secret.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyHolder([u8; 32]);

impl KeyHolder {
    /// Identifies a request by its bearer token, or else by its session.
    pub fn of(headers: &HeaderMap, session: Option<&str>) -> Self {
        Self(sha256(bearer_token(headers).or(session).unwrap_or_default().as_bytes()))
    }
}

/// The key of the backup target at `location`, which `holder` has supplied.
struct UnlockedKey {
    holder: KeyHolder,
    location: String,
    key: TypedKey,
    last_used: Instant,
}

/// The unlocked keys, the most recently added one first.
#[derive(Default)]
pub(crate) struct BackupKeys(Mutex<VecDeque<UnlockedKey>>);

impl BackupKeys {
    /// Returns the key that `holder` has supplied for a target, and postpones its expiry.
    pub fn get(&self, holder: KeyHolder, location: &str, now: Instant) -> Option<TypedKey> {
        let mut keys = self.0.lock();
        keys.retain(|entry| now.duration_since(entry.last_used) < IDLE_LIMIT);
        let unlocked =
            keys.iter_mut().find(|entry| entry.holder == holder && entry.location == location)?;
        unlocked.last_used = now;
        Some(unlocked.key.clone())
    }

    /// Returns the keys of `holder` for a request that may read any target. Such a request takes
    /// one passphrase, which is the newest.
    pub fn credentials(&self, holder: KeyHolder, now: Instant) -> Credentials {
        let mut keys = self.0.lock();
        keys.retain(|entry| now.duration_since(entry.last_used) < IDLE_LIMIT);

        let mut all = Credentials::default();
        for entry in keys.iter().filter(|entry| entry.holder == holder) {
            let Credentials { identities, passphrase, .. } = entry.key.credentials();
            all.identities.extend(identities);
            all.passphrase = all.passphrase.or(passphrase);
        }
        all
    }

    /// Stores a key, in place of any that `holder` has supplied for that target before.
    pub fn insert(&self, holder: KeyHolder, location: String, key: TypedKey, now: Instant) {
        let mut keys = self.0.lock();
        keys.retain(|entry| entry.holder != holder || entry.location != location);
        keys.push_front(UnlockedKey { holder, location, key, last_used: now });
        keys.truncate(CAPACITY);
    }

    /// Forgets all keys of a holder.
    pub fn forget(&self, holder: KeyHolder) {
        self.0.lock().retain(|entry| entry.holder != holder);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_key_expires() {
        let keys = BackupKeys::default();
        let holder = KeyHolder([1; 32]);
        let start = Instant::now();
        keys.insert(holder, "/usb".into(), TypedKey::Passphrase("words".into()), start);
        assert!(keys.get(holder, "/other", start).is_none());
        assert!(keys.get(holder, "/usb", start + IDLE_LIMIT / 2).is_some());
        assert!(keys.get(holder, "/usb", start + IDLE_LIMIT).is_some());
        assert!(keys.get(holder, "/usb", start + IDLE_LIMIT * 2).is_none());
    }
}
