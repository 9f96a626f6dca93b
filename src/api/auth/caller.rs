//! The process that makes an HTTP request, and its role.

use crate::protocol::auth::{Access, Role};

/// Who asks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// For the audit: `token NAME`, or the owner of the volume.
    pub name: String,
    /// What it may do.
    pub role: Role,
    /// The user of this machine that it stands for.
    pub user: Option<String>,
}

impl Caller {
    /// As whom it reads and writes files, as far as its role lets it.
    #[must_use]
    pub fn access(&self) -> Access {
        match &self.user {
            Some(user) => Access::User(user.clone()),
            None if self.role >= Role::Admin => Access::All,
            None => Access::Others,
        }
    }
}
