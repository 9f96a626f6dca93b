//! A bounded table of browser sessions or one-time sign-in codes.

use super::caller::Caller;
use crate::node::auth::credentials::digests_match;
use crate::types::Timestamp;

/// A secret that lets somebody in for a while.
struct Session {
    sha256: String,
    caller: Caller,
    /// The hash of the token that it stands for.
    token: Option<String>,
    expires: Timestamp,
}

/// So many of them, the newest last.
pub(super) struct SessionTable {
    capacity: usize,
    sessions: Vec<Session>,
}

impl SessionTable {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, sessions: Vec::new() }
    }

    /// One more, in the place of the oldest when there are too many.
    pub fn add(
        &mut self,
        sha256: String,
        caller: Caller,
        token: Option<String>,
        (now, expires): (Timestamp, Timestamp),
    ) {
        self.sessions.retain(|session| session.expires > now);
        if self.sessions.len() >= self.capacity {
            self.sessions.remove(0);
        }
        self.sessions.push(Session { sha256, caller, token, expires });
    }

    fn position(&self, sha256: &str, now: Timestamp) -> Option<usize> {
        self.sessions
            .iter()
            .position(|session| digests_match(&session.sha256, sha256) && session.expires > now)
    }

    /// Who it lets in, and by which token.
    pub fn find(&self, sha256: &str, now: Timestamp) -> Option<(Caller, Option<String>)> {
        let session = &self.sessions[self.position(sha256, now)?];
        Some((session.caller.clone(), session.token.clone()))
    }

    /// The same, for the last time.
    pub fn take(&mut self, sha256: &str, now: Timestamp) -> Option<Caller> {
        let at = self.position(sha256, now)?;
        Some(self.sessions.remove(at).caller)
    }
}
