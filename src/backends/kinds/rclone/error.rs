//! Classifies rclone's errors. Its API reports every fault as status 500 with the remote's text.

use crate::error::{BackendError, ErrorKind};
use crate::http::client::printable_excerpt;

/// The delay before the next attempt, once a daily limit of Google Drive is reached.
pub(super) const DAILY_LIMIT_DELAY_MS: u64 = 3600 * 1000;

/// A class of errors, recognized by their text.
struct Pattern {
    /// Lower-case fragments, any of which identifies the class.
    fragments: &'static [&'static str],
    kind: ErrorKind,
    hint: &'static str,
}

/// The known classes of errors. The first match applies.
const PATTERNS: [Pattern; 7] = [
    Pattern {
        fragments: &["didn't find section in config file"],
        kind: ErrorKind::Invalid,
        hint: "no such remote: compare with `rclone listremotes`, run as the same user",
    },
    Pattern {
        fragments: &["unable to decrypt configuration"],
        kind: ErrorKind::Denied,
        hint: "set RCLONE_CONFIG_PASS or RCLONE_PASSWORD_COMMAND for Cairn",
    },
    Pattern {
        fragments: &["invalid_grant", "invalid_client", "empty token found"],
        kind: ErrorKind::Denied,
        hint: "the sign-in has expired or was revoked: run `cairn backend login URL` for Google \
               Drive, or else `rclone config reconnect`",
    },
    // This must precede the pattern of a full remote, because Drive's message about its request
    // limit begins with "Quota exceeded".
    Pattern {
        fragments: &[
            "ratelimitexceeded",
            "rate_limit_exceeded",
            "for quota metric",
            "too many requests",
            "too_many_requests",
            "slowdown",
            "error 429",
        ],
        kind: ErrorKind::Throttled,
        hint: "rate limited: set requests= or parallel=",
    },
    Pattern {
        fragments: &[
            "storagequotaexceeded",
            "quota exceeded",
            "no space left",
            "insufficient storage",
            "insufficient_space",
        ],
        kind: ErrorKind::Full,
        hint: "the remote is full: free space there, or add a backend",
    },
    Pattern {
        fragments: &[
            "unauthorized",
            "forbidden",
            "permission denied",
            "accessdenied",
            "invalidaccesskeyid",
            "error 401",
            "unable to authenticate",
            "530 login",
        ],
        kind: ErrorKind::Denied,
        hint: "access denied: check the remote's credentials and permissions",
    },
    Pattern {
        fragments: &[
            "connection refused",
            "no such host",
            "network is unreachable",
            "no route to host",
        ],
        kind: ErrorKind::Unavailable,
        hint: "check the server and the network",
    },
];

/// Lower-case fragments with which `WebDAV`, SSH and FTP servers reject a login.
const REJECTED_LOGINS: [&str; 3] = ["401 unauthorized", "unable to authenticate", "530 login"];

pub(super) fn is_rejected_login(text: &str) -> bool {
    let lowercase = text.to_lowercase();
    REJECTED_LOGINS.iter().any(|fragment| lowercase.contains(fragment))
}

/// The kind of call that failed. One of Drive's messages means its daily upload limit only in
/// response to an upload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CallKind {
    Upload,
    Other,
}

/// Converts the error text of a call to a backend error with a hint.
pub(super) fn of_text(text: &str, call: CallKind) -> BackendError {
    let error_with = |kind, hint| {
        BackendError::new(kind, format!("rclone: {}; {hint}", printable_excerpt(text)))
    };
    // Drive's daily upload limit differs from its rate limit only in the capitalization of this
    // sentence, so it must be matched before the text is lowercased.
    let daily_limit_error = if call == CallKind::Upload
        && text.contains("User rate limit exceeded.")
    {
        Some(error_with(
            ErrorKind::Full,
            "Drive accepts 750 GB a day; uploads resume by themselves",
        ))
    } else if text.contains("downloadQuotaExceeded") || text.contains("dailyLimitExceeded") {
        Some(error_with(ErrorKind::Throttled, "a daily limit of Drive is reached; retrying later"))
    } else {
        None
    };
    if let Some(error) = daily_limit_error {
        return BackendError { retry_after_ms: Some(DAILY_LIMIT_DELAY_MS), ..error };
    }

    let lowercase = text.to_lowercase();
    for Pattern { fragments, kind, hint } in PATTERNS {
        if fragments.iter().any(|fragment| lowercase.contains(fragment)) {
            return error_with(kind, hint);
        }
    }
    error_with(ErrorKind::Other, "retrying")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drive_limits_are_told_apart() {
        let drive =
            |text: &str| of_text(&format!("googleapi: Error 403: {text}"), CallKind::Upload);
        let daily_limit_error = drive("User rate limit exceeded., userRateLimitExceeded");
        assert_eq!(
            (daily_limit_error.kind, daily_limit_error.retry_after_ms),
            (ErrorKind::Full, Some(3_600_000))
        );

        let rate = drive("User Rate Limit Exceeded, userRateLimitExceeded");
        assert_eq!((rate.kind, rate.retry_after_ms), (ErrorKind::Throttled, None));

        let minute =
            drive("Quota exceeded for quota metric 'Queries' and limit 'Queries per minute'");
        assert_eq!(minute.kind, ErrorKind::Throttled);

        let full = drive("The user's Drive storage quota has been exceeded., storageQuotaExceeded");
        assert_eq!((full.kind, full.retry_after_ms), (ErrorKind::Full, None));
        assert_eq!(of_text("unexpected EOF", CallKind::Other).kind, ErrorKind::Other);
    }
}
