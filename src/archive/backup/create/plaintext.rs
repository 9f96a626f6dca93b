//! Applies the check of [`Destination`] to a backup target.
//!
//! A target is *new* to a volume until it holds one of the volume's backups. A target that
//! publishes needs the owner's choice for every backup, and any other only while it is new.

use cairnfs_backends::{BackendSpec, Destination, EncryptionChoice};
use cairnfs_base::types::error::{Result, usage};

use crate::backup::error::BackupError;
use crate::backup::keys::Credentials;
use crate::backup::repository::{Access, Encryption, Repository};
use crate::backup::store::Location;

/// A target that is about to get a backup, with the owner's choice of encryption.
pub struct PlannedTarget {
    pub location: Location,
    pub destination: Destination,
}

impl PlannedTarget {
    pub fn new(location: Location, encryption: EncryptionChoice) -> Result<Self> {
        let url = match &location {
            Location::Backend(url) => url.clone(),
            Location::Directory(path) => url::Url::from_file_path(path)
                .map_err(|()| usage(format!("{location} is not an absolute path")))?
                .into(),
        };

        let destination = Destination {
            name: format!("the backup target {location}"),
            encryption,
            how_to_encrypt: Some(
                "pass --passphrase-file FILE or --encrypt-to KEY to `cairn backup create` or \
                 `cairn schedule add`",
            ),
            ..Destination::of_backend(&BackendSpec::parse(&url, &[]).map_err(usage)?)
        };
        Ok(Self { location, destination })
    }

    /// Parses a path or URL with its settings. `has_keys` says whether its backups get a key or a
    /// passphrase.
    pub fn parse(text: &str, has_keys: bool) -> Result<Self> {
        let mut target =
            Self::new(Location::parse(text)?, Location::encryption_choice(text, has_keys)?)?;

        // The location of a directory has lost the settings of its URL, such as `host=`.
        let spec = BackendSpec::parse(text, &[]).map_err(usage)?;
        target.destination.is_remote = spec.settings().is_off_machine();
        Ok(target)
    }

    /// Fails if the target would publish plaintext without `public=1`. Makes no request.
    pub fn refuse_publishing(&self) -> Result<()> {
        self.destination.check(&[]).map(drop)
    }

    /// Fails unless the target may get a backup of the volume that has the ID `volume` and these
    /// `backends`. Writes nothing, and reads the target only if a new one would be refused.
    pub fn check(&self, volume: &str, backends: &[BackendSpec]) -> Result<()> {
        let Err(refusal) = self.destination.check(backends) else { return Ok(()) };
        if self.destination.unaccepted_exposure().is_some() {
            return Err(refusal);
        }

        match Repository::encryption_at(&self.location)? {
            Some(Encryption::None) if self.has_backup_of(volume)? => Ok(()),
            Some(Encryption::None) | None => Err(refusal),
            // It takes no plaintext, and opening it names the key that is missing.
            Some(Encryption::Passphrase | Encryption::Recipients { .. }) => Ok(()),
        }
    }

    /// Returns whether the target, which must be unencrypted, holds a backup of `volume`.
    fn has_backup_of(&self, volume: &str) -> Result<bool, BackupError> {
        Repository::open(&self.location, &Credentials::default(), Access::Read)?
            .has_backup_of(volume)
    }
}
