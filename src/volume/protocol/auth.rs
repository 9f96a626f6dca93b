//! Roles, file access and API tokens.
//!
//! A *token* is a named secret with which an HTTP client authenticates. Its [`Role`] limits the
//! operations that the client may request, and an [`Access`] limits the files that it may use. The
//! token requests are marked `read_only` because they write nothing to the volume's backends.

use cairnfs_base::types::macros::named_enum;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::request::request;

/// Creates a token.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    /// A name that identifies the token's holder.
    pub name: String,
    /// The role that the token grants.
    pub role: Role,
    /// Lifetime in seconds. With `None`, the token is valid until revoked.
    pub lasts_s: Option<u64>,
    /// The local user whose permissions apply to file access.
    pub user: Option<String>,
}

request!(CreateToken, "token.create", CreatedToken, read_only);

/// Creates a token on behalf of an HTTP client. It expires no later than the client's own token.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DelegateToken {
    pub token: CreateToken,
    /// Name of the client's token, or `None` for the volume's owner.
    pub creator: Option<String>,
}

request!(DelegateToken, "token.delegate", CreatedToken, read_only);

/// Lists all tokens, without their secrets.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListTokens {}

request!(ListTokens, "token.list", Tokens, read_only);

/// Revokes a token.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevokeToken {
    /// Name of the token.
    pub name: String,
}

request!(RevokeToken, "token.revoke", RevokedToken, read_only);

/// A token without its secret.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TokenSummary {
    pub name: String,
    pub role: Role,
    /// Creation time (RFC 3339).
    pub created: String,
    /// Expiry time (RFC 3339), if the token has one.
    pub expires: Option<String>,
    /// The local user whose permissions apply to file access.
    pub user: Option<String>,
}

/// A new token and its secret.
// No `Debug`, so that the secret cannot be logged.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct CreatedToken {
    #[serde(flatten)]
    pub summary: TokenSummary,
    /// The secret.
    pub token: String,
}

/// The tokens of a volume.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Tokens {
    pub tokens: Vec<TokenSummary>,
}

/// A token that was revoked.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RevokedToken {
    pub name: String,
}

named_enum! {
    /// A caller's permission level. Each role includes the permissions of the roles before it.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum Role {
        /// May read everything except file data, and change nothing.
        Viewer = "viewer",
        /// May also heal, verify, pause and retry replication, and read files.
        Operator = "operator",
        /// May also change backends, policies and settings, and write and delete files.
        Admin = "admin",
    }
    pub const ALL: [Self; 3];
}

impl std::str::FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = Self::ALL.into_iter().find(|role| role.as_str() == text);
        known.ok_or_else(|| {
            format!("`{text}` is not a valid role; use {}", Self::ALL.map(Self::as_str).join(", "))
        })
    }
}

/// The identity used for file permission checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// Unrestricted access, regardless of file modes.
    All,
    /// Only the access that is granted to all users.
    Others,
    /// The permissions of the named local user.
    User(String),
}
