//! Roles, file access and API tokens.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::released::command::Command;

/// A caller's permission level. Each role includes the permissions of the roles before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// May read everything except file data, and change nothing.
    Viewer,
    /// May also heal, verify, pause and retry replication, and read files.
    Operator,
    /// May also change backends, policies and settings, and write and delete files.
    Admin,
}

impl Role {
    /// All roles, least privileged first.
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Operator, Self::Admin];

    /// Returns the role's name as users write it.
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

/// The identity used for file permission checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Access {
    /// Unrestricted access, regardless of file modes.
    All,
    /// Only the access that is granted to all users.
    Others,
    /// The permissions of the named local user.
    User(String),
}

/// The request to `Handler::extension` that runs a command with a user's permissions.
#[derive(Serialize, Deserialize)]
pub(crate) struct AsUser {
    pub as_user: String,
    pub command: Command,
}
