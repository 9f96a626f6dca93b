//! A bounded table of browser sessions or one-time sign-in codes.

use super::caller::Caller;
use crate::node::auth::credentials::digests_match;
use crate::types::Timestamp;

/// A temporary credential, identified by the digest of its secret.
struct Session {
    sha256: String,
    caller: Caller,
    /// Digest of the token that started the session, if any.
    token: Option<String>,
    expires: Timestamp,
}

/// Holds at most `capacity` sessions, oldest first.
pub(super) struct SessionTable {
    capacity: usize,
    sessions: Vec<Session>,
}

impl SessionTable {
    pub fn new(capacity: usize) -> Self {
        debug_assert!(capacity > 0, "a table without capacity has no oldest session to evict");
        Self { capacity, sessions: Vec::new() }
    }

    /// Adds a session, evicting the oldest if the table is full.
    pub fn add(
        &mut self,
        sha256: String,
        caller: Caller,
        token: Option<String>,
        now: Timestamp,
        expires: Timestamp,
    ) {
        self.sessions.retain(|session| session.expires > now);
        if self.sessions.len() >= self.capacity {
            self.sessions.remove(0);
        }
        self.sessions.push(Session { sha256, caller, token, expires });
        debug_assert!(self.sessions.len() <= self.capacity, "the table outgrew its capacity");
    }

    fn position(&self, sha256: &str, now: Timestamp) -> Option<usize> {
        self.sessions
            .iter()
            .position(|session| digests_match(&session.sha256, sha256) && session.expires > now)
    }

    /// Returns the caller and token digest of an unexpired session.
    pub fn find(&self, sha256: &str, now: Timestamp) -> Option<(Caller, Option<String>)> {
        let session = &self.sessions[self.position(sha256, now)?];
        Some((session.caller.clone(), session.token.clone()))
    }

    /// Removes an unexpired session and returns its caller.
    pub fn take(&mut self, sha256: &str, now: Timestamp) -> Option<Caller> {
        let index = self.position(sha256, now)?;
        Some(self.sessions.remove(index).caller)
    }
}
