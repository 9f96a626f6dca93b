//! A bounded table of browser sessions or one-time sign-in codes.

use cairnfs_backends::node::auth::credentials::digests_match;
use cairnfs_base::types::Timestamp;

use super::caller::Caller;

/// The client that a session or a sign-in code stands for.
#[derive(Clone)]
pub(super) struct SessionOwner {
    pub caller: Caller,
    /// Digest of the token that started the session, if any.
    pub token: Option<String>,
}

/// A temporary credential, identified by the digest of its secret.
struct Session {
    sha256: String,
    owner: SessionOwner,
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
    pub fn add(&mut self, sha256: String, owner: SessionOwner, now: Timestamp, expires: Timestamp) {
        self.sessions.retain(|session| session.expires > now);
        if self.sessions.len() >= self.capacity {
            self.sessions.remove(0);
        }
        self.sessions.push(Session { sha256, owner, expires });
        debug_assert!(self.sessions.len() <= self.capacity, "the table outgrew its capacity");
    }

    fn position(&self, sha256: &str, now: Timestamp) -> Option<usize> {
        self.sessions
            .iter()
            .position(|session| digests_match(&session.sha256, sha256) && session.expires > now)
    }

    /// Returns the owner of an unexpired session.
    pub fn find(&self, sha256: &str, now: Timestamp) -> Option<SessionOwner> {
        let index = self.position(sha256, now)?;
        Some(self.sessions[index].owner.clone())
    }

    /// Removes an unexpired session and returns its caller.
    pub fn take(&mut self, sha256: &str, now: Timestamp) -> Option<Caller> {
        let index = self.position(sha256, now)?;
        Some(self.sessions.remove(index).owner.caller)
    }
}
