//! Maps SSH and SFTP failures to backend errors, each with a hint for the operator.

use russh_sftp::protocol::StatusCode;

use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::http::client::printable_excerpt;

/// The reason an SFTP operation failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum Failure {
    /// The server returned an error status (draft-ietf-secsh-filexfer-02, section 7).
    #[error("{0}: {1}")]
    Status(StatusCode, String),
    /// The request timed out.
    #[error("the request timed out")]
    Late,
    /// The connection failed or was lost. Holds the message from `ssh` or from the SFTP library.
    #[error("{0}")]
    Broken(String),
    /// The file ended before the end of the requested range.
    #[error("the file is shorter than the requested range")]
    Short,
    /// The file exceeds the size limit or is not a regular file.
    #[error("it exceeds the maximum block size or is not a file")]
    TooLong,
    /// A directory has more entries than the listing limit.
    #[error("a folder there has more than a million entries")]
    TooMany,
    /// The `ssh` program is not installed.
    #[error("there is no `ssh` on this machine")]
    NoSsh,
}

/// Known `ssh` error messages, each with its error kind and hint.
const SSH_ERRORS: [(&str, ErrorKind, &str); 12] = [
    (
        "REMOTE HOST IDENTIFICATION HAS CHANGED",
        ErrorKind::Denied,
        "the host key has changed: if that is expected, run `ssh-keygen -R HOST` and connect \
         once with `ssh`",
    ),
    (
        "Host key verification failed",
        ErrorKind::Denied,
        "unknown host key: connect once with `ssh` as the daemon's user and verify it, or set \
         known_hosts=/file",
    ),
    (
        "Permission denied",
        ErrorKind::Denied,
        "no key was accepted: set identity=/path/of/key (a key without a passphrase, or one \
         loaded in the agent) and check authorized_keys on the server",
    ),
    (
        "Too many authentication failures",
        ErrorKind::Denied,
        "the agent offers too many keys: write identity=/path/of/key",
    ),
    (
        "Bad owner or permissions",
        ErrorKind::Denied,
        "SSH configuration files must be writable only by their owner",
    ),
    (
        "subsystem request failed",
        ErrorKind::Unsupported,
        "the server has no SFTP: enable `Subsystem sftp` in its sshd_config",
    ),
    (
        "Could not resolve hostname",
        ErrorKind::Unavailable,
        "cannot resolve the host name: check the spelling and DNS",
    ),
    (
        "Connection refused",
        ErrorKind::Unavailable,
        "nothing is listening: check that sshd is running and that the host and port are correct",
    ),
    ("No route to host", ErrorKind::Unavailable, "check the server and the network"),
    ("Network is unreachable", ErrorKind::Unavailable, "check the network"),
    ("timed out", ErrorKind::Unavailable, "check the server and the network"),
    (
        "Bad configuration option",
        ErrorKind::Invalid,
        "ssh rejected its configuration: check ~/.ssh/config",
    ),
];

impl Failure {
    /// Returns whether the server has accepted none of the keys that `ssh` offered.
    pub fn is_rejected_login(&self) -> bool {
        let Self::Broken(text) = self else { return false };
        text.contains("Permission denied (") || text.contains("Too many authentication failures")
    }

    fn kind_and_hint(&self) -> (ErrorKind, &'static str) {
        use StatusCode::{NoSuchFile, OpUnsupported, PermissionDenied};

        match self {
            Self::Status(PermissionDenied, _) => {
                (ErrorKind::Denied, "check the owner and mode of the folder on the server")
            }
            Self::Status(NoSuchFile, _) => {
                (ErrorKind::Unavailable, "the folder is gone: is its disk mounted there?")
            }
            Self::Status(OpUnsupported, _) => {
                (ErrorKind::Unsupported, "the server does not support this operation; OpenSSH does")
            }
            Self::Status(..) => (
                ErrorKind::Other,
                "the server gave no details: check its disk and its log; retrying",
            ),
            Self::Late => (ErrorKind::Timeout, "check the network and the server's disk"),
            Self::Broken(text) => {
                let known = SSH_ERRORS.iter().find(|(word, ..)| text.contains(word));
                known.map_or(
                    (ErrorKind::Other, "the connection was lost; retrying"),
                    |(_, kind, hint)| (*kind, *hint),
                )
            }
            Self::Short | Self::TooLong => {
                (ErrorKind::Corrupt, "the copy will be verified and repaired")
            }
            Self::TooMany => (ErrorKind::Invalid, "use a dedicated folder"),
            Self::NoSsh => (ErrorKind::Invalid, "install OpenSSH's client (openssh-client)"),
        }
    }

    /// Returns whether the path does not exist.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Status(StatusCode::NoSuchFile, _))
    }

    /// Returns whether the server sent the generic `Failure` status, which gives no cause.
    pub fn is_unexplained(&self) -> bool {
        matches!(self, Self::Status(StatusCode::Failure, _))
    }
}

impl From<Failure> for BackendError {
    fn from(failure: Failure) -> Self {
        let (kind, hint) = failure.kind_and_hint();
        let text = match &failure {
            // OpenSSH's message is just the name of the status, so do not print it twice.
            Failure::Status(code, message) if code.to_string() == *message => {
                printable_excerpt(message)
            }
            other => printable_excerpt(&other.to_string()),
        };
        Self::new(kind, format!("{text}; {hint}")).caused_by(failure)
    }
}

/// Converts a failure to a backend error of the form `cannot ACTION LOCATION: cause; hint`.
pub(super) fn explain(location: &str, action: &str, failure: Failure) -> BackendError {
    BackendError::from(failure).after(&format!("cannot {action} {location}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_maps_to_kind_and_hint() {
        use ErrorKind::{Corrupt, Denied, Invalid, Other, Timeout, Unavailable, Unsupported};

        let broken = |text: &str| Failure::Broken(text.to_owned());
        let status = |code: StatusCode| Failure::Status(code, code.to_string());
        for (failure, kind, hint) in [
            (status(StatusCode::PermissionDenied), Denied, "owner and mode"),
            (status(StatusCode::NoSuchFile), Unavailable, "mounted"),
            (status(StatusCode::OpUnsupported), Unsupported, "OpenSSH"),
            (status(StatusCode::Failure), Other, "log"),
            (Failure::Late, Timeout, "network"),
            (Failure::Short, Corrupt, "repaired"),
            (Failure::TooLong, Corrupt, "repaired"),
            (Failure::TooMany, Invalid, "dedicated folder"),
            (Failure::NoSsh, Invalid, "openssh-client"),
            (broken("u@h: Permission denied (publickey)."), Denied, "identity="),
            (broken("Host key verification failed."), Denied, "known_hosts="),
            (
                broken("@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @"),
                Denied,
                "ssh-keygen -R",
            ),
            (broken("ssh: Could not resolve hostname h: x"), Unavailable, "DNS"),
            (broken("connect to host h port 1: Connection refused"), Unavailable, "sshd"),
            (broken("connect to host h port 1: Connection timed out"), Unavailable, "network"),
            (broken("subsystem request failed on channel 0"), Unsupported, "Subsystem sftp"),
            (broken("the connection ended"), Other, "retrying"),
        ] {
            let error = explain("sftp://h/x", "reach", failure.clone());
            assert_eq!(error.kind, kind, "{failure:?}");
            assert!(error.message.contains(hint), "{error}");
            assert!(error.message.starts_with("cannot reach sftp://h/x: "), "{error}");
            assert_eq!(error.message.lines().count(), 1, "{error}");
        }
    }
}
