use super::caller::Caller;
use crate::node::auth::credentials::digests_match;
use crate::types::Timestamp;

/// A secret that lets somebody in for a while.
struct Pass {
    sha256: String,
    caller: Caller,
    /// The hash of the token that it stands for.
    token: Option<String>,
    until: Timestamp,
}

/// So many of them, the newest last.
pub(super) struct Passes {
    most: usize,
    all: Vec<Pass>,
}

impl Passes {
    pub fn new(most: usize) -> Self {
        Self { most, all: Vec::new() }
    }

    /// One more, in the place of the oldest when there are too many.
    pub fn add(
        &mut self,
        sha256: String,
        caller: Caller,
        token: Option<String>,
        (now, until): (Timestamp, Timestamp),
    ) {
        self.all.retain(|pass| pass.until > now);
        if self.all.len() >= self.most {
            self.all.remove(0);
        }
        self.all.push(Pass { sha256, caller, token, until });
    }

    fn position(&self, sha256: &str, now: Timestamp) -> Option<usize> {
        self.all.iter().position(|pass| digests_match(&pass.sha256, sha256) && pass.until > now)
    }

    /// Who it lets in, and by which token.
    pub fn find(&self, sha256: &str, now: Timestamp) -> Option<(Caller, Option<String>)> {
        let pass = &self.all[self.position(sha256, now)?];
        Some((pass.caller.clone(), pass.token.clone()))
    }

    /// The same, for the last time.
    pub fn take(&mut self, sha256: &str, now: Timestamp) -> Option<Caller> {
        let at = self.position(sha256, now)?;
        Some(self.all.remove(at).caller)
    }
}
