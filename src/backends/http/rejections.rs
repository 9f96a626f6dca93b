//! Keeps a password or an SSH key that a server has rejected from being sent again for a while.
//!
//! Nextcloud blocks a whole address after ten failed logins in 30 minutes, and fail2ban after five.
//! An unreachable backend is reopened for every health probe, so the backend object cannot remember
//! a rejection. Rejections are kept in a process-wide table instead.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairnfs_base::types::cid;
use parking_lot::Mutex;

/// Explains a failure for which no request was sent.
pub(crate) const PAUSE_NOTE: &str = "(tried again only after some minutes, or on request)";

const FIRST_PAUSE: Duration = Duration::from_mins(3);
const LONGEST_PAUSE: Duration = Duration::from_mins(30);
const MAX_REJECTIONS: usize = 256;

/// When a login was last rejected, and for how long it is not tried again.
struct Rejection {
    rejected_at: Instant,
    pause: Duration,
}

impl Rejection {
    /// Returns whether the pause is still running.
    fn is_recent(&self) -> bool {
        self.rejected_at.elapsed() < self.pause
    }
}

static REJECTIONS: Mutex<BTreeMap<Login, Rejection>> = Mutex::new(BTreeMap::new());

/// Identifies one secret at one server by their digest, so that the secret itself is not kept.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Login([u8; 32]);

impl Login {
    pub fn new(server: &str, secret: &[u8]) -> Self {
        Self(cid::sha256(&[server.as_bytes(), b" ", secret].concat()))
    }

    /// Returns whether the login was rejected so recently that it must not be sent.
    pub fn is_paused(self) -> bool {
        REJECTIONS.lock().get(&self).is_some_and(Rejection::is_recent)
    }

    /// Starts a pause. Each further rejection doubles it, up to [`LONGEST_PAUSE`].
    pub fn note_rejection(self) {
        let mut rejections = REJECTIONS.lock();
        let pause = match rejections.get(&self) {
            // The pause has begun, so this request was sent before it and is no new attempt.
            Some(last) if last.is_recent() => return,
            Some(last) => LONGEST_PAUSE.min(2 * last.pause),
            None => FIRST_PAUSE,
        };

        if rejections.len() >= MAX_REJECTIONS {
            // The keys are digests, so this evicts an arbitrary entry.
            rejections.pop_first();
        }
        rejections.insert(self, Rejection { rejected_at: Instant::now(), pause });
    }

    /// Forgets earlier rejections, so that the next one starts with [`FIRST_PAUSE`] again.
    pub fn note_acceptance(self) {
        REJECTIONS.lock().remove(&self);
    }
}

/// Lets every password be tried again, at the user's request.
pub fn forget_rejected_passwords() {
    REJECTIONS.lock().clear();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rejected_password_is_paused() {
        let login = |secret: &str| Login::new("paused.invalid", secret.as_bytes());
        login("old").note_rejection();
        assert!(login("old").is_paused());
        assert!(!login("new").is_paused());

        login("old").note_acceptance();
        assert!(!login("old").is_paused());
    }
}
