//! Errors from reading or changing the configuration.

use std::path::PathBuf;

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
