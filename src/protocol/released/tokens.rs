//! `TokenCommand`: the released requests about API tokens.

use serde::{Deserialize, Serialize};

use crate::protocol::auth::Role;

/// What is asked about tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub enum TokenCommand {
    /// Makes one.
    Create {
        /// Who it is for.
        name: String,
        /// What it allows.
        role: Role,
        /// Good for so many seconds; none: until it is revoked.
        lasts_s: Option<u64>,
        /// As whom of this machine it reads and writes files.
        user: Option<String>,
    },
    /// All of them, without their secrets.
    List,
    /// Ends one.
    Revoke {
        /// Its name.
        name: String,
    },
}
