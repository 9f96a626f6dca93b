//! Roles, file access and API tokens.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::released::command::Command;

/// What a caller may do; each also what comes before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// See everything but files' bytes, change nothing.
    Viewer,
    /// Heal, verify, pause, retry; read files.
    Operator,
    /// Backends, policies, settings; write and delete files.
    Admin,
}

impl Role {
    /// All, the least first.
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Operator, Self::Admin];

    /// As users write it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

impl std::str::FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = Self::ALL.into_iter().find(|role| role.as_str() == text);
        known.ok_or_else(|| {
            format!("`{text}` is no role: use {}", Self::ALL.map(Self::as_str).join(", "))
        })
    }
}

/// As whom files are read and written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Access {
    /// Whatever their modes say.
    All,
    /// What everybody may.
    Others,
    /// What this user of the machine may.
    User(String),
}

/// The request to [`super::Handler::extension`] that runs a command with a user's permissions.
#[derive(Serialize, Deserialize)]
pub(crate) struct AsUser {
    pub as_user: String,
    pub command: Command,
}
