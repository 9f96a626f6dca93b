//! Creates, verifies and revokes the tokens and sessions of a volume.
//!
//! A client proves its identity with a token, which is stored in the volume directory, or with a
//! browser session, which exists only in memory. A session starts from a token or from a single-use
//! sign-in code. Of every secret, only the digest is kept.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::node::auth::credentials::token_digest;
use cairnfs_base::runtime::Clock;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{Secret, Timestamp, hex};
use cairnfs_volume::protocol::auth::Role;
use cairnfs_volume::settings::tokens::{Token, TokenFile};
use parking_lot::Mutex;

use super::caller::{Caller, TOKEN_PREFIX};
use super::sessions::{SessionOwner, SessionTable};

/// Lifetime of a browser session.
pub const SESSION: Duration = Duration::from_hours(12);

/// Lifetime of the single-use sign-in code that `cairn open` prints.
pub const SIGN_IN: Duration = Duration::from_mins(5);

/// Maximum number of sessions. A new session evicts the oldest.
pub(super) const MAX_SESSIONS: usize = 256;

/// Maximum number of unused sign-in codes.
const MAX_SIGN_INS: usize = 16;

/// Number of random bytes in a secret.
const SECRET_BYTES: usize = 32;

/// Tokens and sessions of a volume.
pub struct Auth {
    pub(super) tokens: TokenFile,
    /// The sign-in codes that have not been used yet.
    sign_ins: Mutex<SessionTable>,
    pub(super) sessions: Mutex<SessionTable>,
    pub(super) clock: Arc<dyn Clock>,
}

/// Generates a secret. The `kind` prefix makes it recognizable to people and secret scanners.
fn generate_secret(kind: &str) -> Result<Secret> {
    let mut bytes = [0; SECRET_BYTES];
    getrandom::fill(&mut bytes)
        .map_err(|error| failed(format!("cannot get random bytes: {error}")))?;
    Ok(Secret::new(format!("cairn_{kind}_{}", hex(&bytes))))
}

impl Auth {
    /// Creates the authenticator for a volume directory. The token file is read on first use.
    #[must_use]
    pub fn new(volume: &Path, clock: Arc<dyn Clock>) -> Self {
        Self {
            tokens: TokenFile::new(volume),
            sign_ins: Mutex::new(SessionTable::new(MAX_SIGN_INS)),
            sessions: Mutex::new(SessionTable::new(MAX_SESSIONS)),
            clock,
        }
    }

    /// Returns the time at which `lifetime` ends if it starts now.
    pub(crate) fn until(&self, lifetime: Duration) -> Timestamp {
        let lifetime = i64::try_from(lifetime.as_secs()).unwrap_or(i64::MAX);
        let now = self.clock.now();
        Timestamp { seconds: now.seconds.saturating_add(lifetime), ..now }
    }

    /// Creates a token and returns its secret, which cannot be retrieved later.
    ///
    /// # Errors
    /// Returns `Usage` if the name is invalid or taken, or the token limit is reached. Also fails
    /// if the token file cannot be read or written.
    pub(crate) fn create_until(
        &self,
        name: &str,
        role: Role,
        expires: Option<Timestamp>,
        user: Option<String>,
    ) -> Result<(Token, Secret)> {
        let secret = generate_secret("token")?;
        let token = Token {
            name: name.to_owned(),
            role,
            sha256: token_digest(secret.expose()),
            created: self.clock.now(),
            expires,
            user,
        };
        self.tokens.add(token.clone())?;
        Ok((token, secret))
    }

    /// Returns all tokens, sorted by name.
    ///
    /// # Errors
    /// Fails if the token file cannot be read.
    pub fn tokens(&self) -> Result<Vec<Token>> {
        self.tokens.all()
    }

    /// Revokes a token and the sessions that were started with it.
    ///
    /// # Errors
    /// Returns `NotFound` for an unknown name. Also fails if the token file cannot be read or
    /// written.
    pub fn revoke(&self, name: &str) -> Result<()> {
        self.tokens.remove(name)
    }

    /// Returns the caller for the token with this digest, unless the token is unknown or expired.
    fn caller_for_digest(&self, sha256: &str) -> Result<Option<Caller>> {
        let now = self.clock.now();
        let valid_token = self.tokens.find(sha256)?.filter(|token| token.holds(now));
        Ok(valid_token.map(|token| {
            let name = format!("{TOKEN_PREFIX}{}", token.name);
            Caller { name, role: token.role, user: token.user }
        }))
    }

    /// Returns the caller that `token` identifies, or `None` if it is unknown or expired.
    ///
    /// # Errors
    /// Fails if the token file cannot be read.
    pub fn of_token(&self, token: &str) -> Result<Option<Caller>> {
        self.caller_for_digest(&token_digest(token))
    }

    /// Issues a single-use sign-in code for the volume's owner, valid for [`SIGN_IN`].
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn offer(&self) -> Result<Secret> {
        let secret = generate_secret("once")?;
        let name = "the owner (cairn open)".to_owned();
        let owner = Caller { name, role: Role::Admin, user: None };
        let now = self.clock.now();
        let expires = self.until(SIGN_IN);
        self.sign_ins.lock().add(
            token_digest(secret.expose()),
            SessionOwner { caller: owner, token: None },
            now,
            expires,
        );
        Ok(secret)
    }

    /// Starts a session, and returns its secret. `token` is the digest of the token that the client
    /// signed in with. The session ends when that token becomes invalid.
    fn start_session(&self, caller: Caller, token: Option<String>) -> Result<Secret> {
        let secret = generate_secret("session")?;
        let now = self.clock.now();
        let expires = self.until(SESSION);
        self.sessions.lock().add(
            token_digest(secret.expose()),
            SessionOwner { caller, token },
            now,
            expires,
        );
        Ok(secret)
    }

    /// Starts a session from a sign-in code or a token. Returns `None` if `secret` is not valid.
    ///
    /// # Errors
    /// Fails if the token file cannot be read.
    pub fn sign_in(&self, secret: &str) -> Result<Option<Secret>> {
        let sha256 = token_digest(secret);
        let code_owner = self.sign_ins.lock().take(&sha256, self.clock.now());
        if let Some(caller) = code_owner {
            return Ok(Some(self.start_session(caller, None)?));
        }

        let Some(caller) = self.caller_for_digest(&sha256)? else { return Ok(None) };
        Ok(Some(self.start_session(caller, Some(sha256))?))
    }

    /// Returns the caller of `session`, or `None` if the session or its token is no longer valid.
    ///
    /// # Errors
    /// Fails if the token file cannot be read.
    pub fn of_session(&self, session: &str) -> Result<Option<Caller>> {
        let entry = self.sessions.lock().find(&token_digest(session), self.clock.now());
        let Some(SessionOwner { caller, token }) = entry else { return Ok(None) };
        match token {
            Some(token) => self.caller_for_digest(&token),
            None => Ok(Some(caller)),
        }
    }

    /// Ends a session.
    pub fn sign_out(&self, session: &str) {
        // Signing out of an expired session is not an error.
        self.sessions.lock().take(&token_digest(session), self.clock.now());
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::runtime::ManualClock;
    use cairnfs_base::types::error::ErrorCode;

    use super::*;

    fn auth() -> (tempfile::TempDir, Arc<ManualClock>, Auth) {
        let dir = tempfile::tempdir().unwrap();
        let clock = Arc::new(ManualClock::at(Timestamp { seconds: 1000, nanoseconds: 0 }));
        let auth = Auth::new(dir.path(), Arc::clone(&clock) as Arc<dyn Clock>);
        (dir, clock, auth)
    }

    fn role(caller: Option<Caller>) -> Option<Role> {
        caller.map(|caller| caller.role)
    }

    #[test]
    fn tokens_expire_revoke_and_are_stored_hashed() {
        let (dir, clock, auth) = auth();
        let (_, viewer) = auth.create_until("grafana", Role::Viewer, None, None).unwrap();
        let day = Some(Duration::from_hours(24));
        let (_, admin) =
            auth.create_until("ann", Role::Admin, day.map(|day| auth.until(day)), None).unwrap();
        assert_eq!(role(auth.of_token(viewer.expose()).unwrap()), Some(Role::Viewer));
        assert_eq!(auth.of_token(admin.expose()).unwrap().unwrap().name, "token ann");
        assert_eq!(auth.of_token(&viewer.expose()[1..]).unwrap(), None);
        assert_eq!(auth.of_token("").unwrap(), None);

        let text = std::fs::read_to_string(dir.path().join("tokens.json")).unwrap();
        assert!(!text.contains(viewer.expose()) && text.contains("grafana"), "{text}");

        // Tokens survive a daemon restart.
        let next = Auth::new(dir.path(), Arc::clone(&clock) as Arc<dyn Clock>);
        assert_eq!(role(next.of_token(admin.expose()).unwrap()), Some(Role::Admin));
        clock.advance(Duration::from_hours(24));
        assert_eq!(auth.of_token(admin.expose()).unwrap(), None);
        auth.revoke("grafana").unwrap();
        assert_eq!(auth.of_token(viewer.expose()).unwrap(), None);
        assert_eq!(auth.revoke("grafana").unwrap_err().code, ErrorCode::NotFound);
    }

    #[test]
    fn sign_in_is_single_use_and_session_ends_with_token() {
        let (_dir, clock, auth) = auth();
        let once = auth.offer().unwrap();
        let session = auth.sign_in(once.expose()).unwrap().unwrap();
        assert!(auth.sign_in(once.expose()).unwrap().is_none(), "it was used");
        assert_eq!(role(auth.of_session(session.expose()).unwrap()), Some(Role::Admin));
        assert_eq!(auth.of_token(session.expose()).unwrap(), None, "a session is no token");
        auth.sign_out(session.expose());
        assert_eq!(auth.of_session(session.expose()).unwrap(), None);

        let late = auth.offer().unwrap();
        clock.advance(SIGN_IN);
        assert!(auth.sign_in(late.expose()).unwrap().is_none(), "it was too late");

        let (_, token) = auth.create_until("ann", Role::Operator, None, None).unwrap();
        let session = auth.sign_in(token.expose()).unwrap().unwrap();
        assert_eq!(role(auth.of_session(session.expose()).unwrap()), Some(Role::Operator));
        auth.revoke("ann").unwrap();
        assert_eq!(auth.of_session(session.expose()).unwrap(), None);

        let session = auth.sign_in(auth.offer().unwrap().expose()).unwrap().unwrap();
        clock.advance(SESSION);
        assert_eq!(auth.of_session(session.expose()).unwrap(), None);
    }

    #[test]
    fn session_limit_evicts_oldest() {
        let (_dir, clock, auth) = auth();
        let begin = || {
            clock.advance(Duration::from_secs(1));
            auth.sign_in(auth.offer().unwrap().expose()).unwrap().unwrap()
        };
        let first = begin();
        let second = begin();
        for _ in 1..MAX_SESSIONS {
            begin();
        }
        assert_eq!(auth.of_session(first.expose()).unwrap(), None);
        assert!(auth.of_session(second.expose()).unwrap().is_some());
    }
}
