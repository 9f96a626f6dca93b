//! Errors from reading or changing the configuration.

use std::path::PathBuf;

/// A value that is out of range or conflicts with another. The keys let the loader name the line or
/// the environment variable that the user has to correct.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub(super) struct InvalidSetting {
    /// The settings concerned, each as `section.key`.
    pub keys: Vec<String>,
    pub reason: String,
}

impl InvalidSetting {
    pub fn new(key: &str, reason: impl Into<String>) -> Self {
        Self::with_keys(&[key], reason)
    }

    /// Creates the error for settings that do not fit together.
    pub fn with_keys(keys: &[&str], reason: impl Into<String>) -> Self {
        Self { keys: keys.iter().map(ToString::to_string).collect(), reason: reason.into() }
    }

    /// Removes the `key: ` with which many reasons start. It works on the text, because that is all
    /// that the released [`ConfigError`] keeps.
    pub fn without_key<'r>(reason: &'r str, key: &str) -> &'r str {
        reason.trim_start_matches(&format!("{key}: "))
    }
}

/// An error in loading, validating or saving the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// Path of the configuration file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The file does not parse, or has an unknown key or a bad value.
    #[error("{path}: {reason}")]
    Invalid {
        /// Path of the configuration file.
        path: PathBuf,
        /// A description of the problem, with a hint.
        reason: String,
    },
    /// An environment variable has a bad value.
    #[error("environment variable {name}: {reason}")]
    Environment {
        /// Name of the variable.
        name: String,
        /// A description of the problem.
        reason: String,
    },
}
