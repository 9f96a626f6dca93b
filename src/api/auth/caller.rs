//! The identity and role of an HTTP client.

use cairnfs_volume::protocol::auth::{Access, Role};

/// Precedes the name of a token in [`Caller::name`].
pub(super) const TOKEN_PREFIX: &str = "token ";

/// An authenticated client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// Name in the audit log: `token NAME`, or the volume's owner.
    pub name: String,
    /// Role that determines which requests are allowed.
    pub role: Role,
    /// Local user whose file permissions apply, if any.
    pub user: Option<String>,
}

impl Caller {
    /// Returns the name of the caller's token, or `None` for the volume's owner.
    pub(crate) fn token_name(&self) -> Option<&str> {
        self.name.strip_prefix(TOKEN_PREFIX)
    }

    /// Returns the permissions with which this caller accesses files. The role is checked
    /// separately.
    #[must_use]
    pub fn access(&self) -> Access {
        match &self.user {
            Some(user) => Access::User(user.clone()),
            None if self.role >= Role::Admin => Access::All,
            None => Access::Others,
        }
    }
}
