//! `TokenCommand`: the released requests about API tokens.

use serde::{Deserialize, Serialize};

use crate::protocol::auth::Role;

/// An operation on API tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum TokenCommand {
    /// Creates a token.
    Create {
        /// A name that identifies the token's holder.
        name: String,
        /// The role that the token grants.
        role: Role,
        /// Lifetime in seconds. With `None`, the token is valid until revoked.
        lasts_s: Option<u64>,
        /// The local user whose permissions apply to file access.
        user: Option<String>,
    },
    /// Lists all tokens, without their secrets.
    List,
    /// Revokes a token.
    Revoke {
        /// Name of the token.
        name: String,
    },
}
