//! Maps SSH and SFTP failures to backend errors, each with a hint for the operator.
//!
//! The server reports a failed request with a status code. `ssh` reports a failed connection only
//! as text on its stderr, which is therefore matched against the known messages.

use russh_sftp::protocol::StatusCode;

use crate::error::{BackendError, ErrorKind};
use crate::http::client::printable_excerpt;

/// The reason an SFTP operation failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum Failure {
    /// The server returned an error status (draft-ietf-secsh-filexfer-02, section 7).
    #[error("{0}: {1}")]
    Status(StatusCode, String),
    /// The request timed out.
    #[error("the request timed out")]
    TimedOut,
    /// The connection failed or was lost. Holds the message from `ssh` or from the SFTP library.
    #[error("{0}")]
    Broken(String),
    /// The file ended before the end of the requested range.
    #[error("the file is shorter than the requested range")]
    ShortRead,
    /// The file exceeds the size limit or is not a regular file.
    #[error("it exceeds the maximum block size or is not a file")]
    TooLong,
    /// A directory has more entries than the listing limit.
    #[error("a folder there has more than a million entries")]
    TooManyEntries,
    /// The server offers fsync, but not for a directory.
    #[error("the server cannot sync a directory, so a power failure may lose the last writes")]
    NoDirectorySync,
    /// The `ssh` program is not installed.
    #[error("there is no `ssh` on this machine")]
    NoSsh,
}

/// The kind of a failure, with advice for the operator.
#[derive(Clone, Copy)]
struct Diagnosis {
    kind: ErrorKind,
    hint: &'static str,
}

impl Diagnosis {
    fn new(kind: ErrorKind, hint: &'static str) -> Self {
        Self { kind, hint }
    }
}

/// An error message of `ssh`.
struct SshError {
    /// A part of the message that identifies it.
    pattern: &'static str,
    kind: ErrorKind,
    hint: &'static str,
}

/// The known messages of `ssh`. The first match applies.
const SSH_ERRORS: [SshError; 13] = [
    SshError {
        pattern: "REMOTE HOST IDENTIFICATION HAS CHANGED",
        kind: ErrorKind::Denied,
        hint: "the host key has changed: if that is expected, run `ssh-keygen -R HOST` and connect \
               once with `ssh`",
    },
    SshError {
        pattern: "Host key verification failed",
        kind: ErrorKind::Denied,
        hint: "unknown host key: connect once with `ssh` as the daemon's user and verify it, or set \
               known_hosts=/file",
    },
    SshError {
        pattern: "Permission denied",
        kind: ErrorKind::Denied,
        hint: "no key was accepted: set identity=/path/of/key (a key without a passphrase, or one \
               loaded in the agent) and check authorized_keys on the server",
    },
    SshError {
        pattern: "Too many authentication failures",
        kind: ErrorKind::Denied,
        hint: "the agent offers too many keys: write identity=/path/of/key",
    },
    SshError {
        pattern: "Maximum connections",
        kind: ErrorKind::Unavailable,
        hint: "all connections that the account allows are in use; each mount holds one",
    },
    SshError {
        pattern: "Bad owner or permissions",
        kind: ErrorKind::Denied,
        hint: "SSH configuration files must be writable only by their owner",
    },
    SshError {
        pattern: "subsystem request failed",
        kind: ErrorKind::Unsupported,
        hint: "the server has no SFTP: enable `Subsystem sftp` in its sshd_config",
    },
    SshError {
        pattern: "Could not resolve hostname",
        kind: ErrorKind::Unavailable,
        hint: "cannot resolve the host name: check the spelling and DNS",
    },
    SshError {
        pattern: "Connection refused",
        kind: ErrorKind::Unavailable,
        hint: "nothing is listening: check that sshd is running and that the host and port are correct",
    },
    SshError {
        pattern: "No route to host",
        kind: ErrorKind::Unavailable,
        hint: "check the server and the network",
    },
    SshError {
        pattern: "Network is unreachable",
        kind: ErrorKind::Unavailable,
        hint: "check the network",
    },
    SshError {
        pattern: "timed out",
        kind: ErrorKind::Unavailable,
        hint: "check the server and the network",
    },
    SshError {
        pattern: "Bad configuration option",
        kind: ErrorKind::Invalid,
        hint: "ssh rejected its configuration: check ~/.ssh/config",
    },
];

impl Failure {
    /// Returns whether the server has accepted none of the keys that `ssh` offered.
    pub fn is_rejected_login(&self) -> bool {
        let Self::Broken(text) = self else { return false };
        text.contains("Permission denied (") || text.contains("Too many authentication failures")
    }

    fn diagnose(&self) -> Diagnosis {
        use StatusCode::{NoSuchFile, OpUnsupported, PermissionDenied};

        match self {
            Self::Status(PermissionDenied, _) => Diagnosis::new(
                ErrorKind::Denied,
                "check the owner and mode of the folder on the server",
            ),
            Self::Status(NoSuchFile, _) => Diagnosis::new(
                ErrorKind::Unavailable,
                "the folder is gone: is its disk mounted there?",
            ),
            Self::Status(OpUnsupported, _) => Diagnosis::new(
                ErrorKind::Unsupported,
                "the server does not support this operation; OpenSSH does",
            ),
            Self::Status(..) => Diagnosis::new(
                ErrorKind::Other,
                "the server gave no details: check its disk and its log; retrying",
            ),
            Self::TimedOut => {
                Diagnosis::new(ErrorKind::Timeout, "check the network and the server's disk")
            }
            Self::Broken(text) => {
                match SSH_ERRORS.iter().find(|error| text.contains(error.pattern)) {
                    Some(error) => Diagnosis::new(error.kind, error.hint),
                    None => Diagnosis::new(ErrorKind::Other, "the connection was lost; retrying"),
                }
            }
            Self::ShortRead | Self::TooLong => {
                Diagnosis::new(ErrorKind::Corrupt, "the copy will be verified and repaired")
            }
            Self::TooManyEntries => Diagnosis::new(ErrorKind::Invalid, "use a dedicated folder"),
            Self::NoDirectorySync => Diagnosis::new(
                ErrorKind::Unsupported,
                "use OpenSSH's server (port 23 of a Storage Box), or set durable=1 in the URL to \
                 count its copies anyway",
            ),
            Self::NoSsh => {
                Diagnosis::new(ErrorKind::Invalid, "install OpenSSH's client (openssh-client)")
            }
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
        let Diagnosis { kind, hint } = failure.diagnose();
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
            (Failure::TimedOut, Timeout, "network"),
            (Failure::ShortRead, Corrupt, "repaired"),
            (Failure::TooLong, Corrupt, "repaired"),
            (Failure::TooManyEntries, Invalid, "dedicated folder"),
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
