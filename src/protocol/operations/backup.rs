//! The request of `cairn backup create`. The other backup commands need no volume.

use serde::{Deserialize, Serialize};

use crate::archive::backup::Location;
use crate::archive::backup::create::{Created, MIN_SPLIT, Options};
use crate::archive::backup::error::BackupError;
use crate::archive::backup::keys::Credentials;
use crate::protocol::failure::{ErrorCode, Failure, usage};
use crate::protocol::request::Request;
use crate::types::ByteSize;

/// Backs up a directory. It has no `Debug`, because it may hold a key.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CreateBackup {
    pub path: Vec<u8>,
    pub target: Location,
    /// Include only the files that have a good copy on this backend.
    pub backend: Option<String>,
    pub options: Options,
    pub credentials: Credentials,
}

impl Request for CreateBackup {
    const NAME: &'static str = "backup_create";
    type Response = Created;

    fn validate(&self) -> Result<(), Failure> {
        if self.options.split.is_some_and(|split| split < MIN_SPLIT) {
            return Err(usage(format!("--split must be at least {}", ByteSize(MIN_SPLIT))));
        }
        Ok(())
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        let code = match error {
            BackupError::Usage(_) => ErrorCode::Usage,
            BackupError::NotFound(_) => ErrorCode::NotFound,
            BackupError::Busy(_) => ErrorCode::Busy,
            BackupError::Damaged(_) => ErrorCode::Damaged,
            _ => ErrorCode::Failed,
        };
        Self::new(code, error.to_string())
    }
}
