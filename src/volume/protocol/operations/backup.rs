//! Requests for backups. Of the commands, only `cairn backup create` needs a volume; the other
//! requests come from HTTP clients.
//!
//! [`CreateBackup`] carries the location of its target and the credentials for it. An HTTP client
//! may not choose a location freely, so its requests carry a [`TargetName`], which the daemon
//! resolves through the schedules and the backup folders in `cairn.toml`.

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::browse::{BackupFile, ListedBackups};
use cairnfs_archive::backup::check::Verified;
use cairnfs_archive::backup::create::{Created, MIN_SPLIT, Options};
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_archive::backup::manifest::{Manifest, Problems};
use cairnfs_archive::backup::prune::Pruned;
use cairnfs_archive::backup::repository::Encryption;
use cairnfs_archive::backup::retention::Retention;
use cairnfs_archive::copy::directory::Restored;
use cairnfs_archive::copy::directory::graft::{Graft, GraftFailure};
use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::ByteSize;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::time::rfc3339;
use cairnfs_base::types::macros::named_enum;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::{Request, request};

/// Backs up a directory. It has no `Debug`, because it may hold a key.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateBackup {
    pub path: Vec<u8>,
    pub target: Location,
    /// Include only the files that have a good copy on this backend.
    pub backend: Option<String>,
    pub options: Options,
    pub credentials: Credentials,
    /// Whether the target was named with `encrypt=0`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_plaintext: bool,
    /// Fail instead of starting a new target, if the volume has made backups to this one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_exist: bool,
}

impl Request for CreateBackup {
    const NAME: &'static str = "backup_create";
    type Response = Created;

    fn validate(&self) -> Result<()> {
        if self.options.split.is_some_and(|split| split < MIN_SPLIT) {
            return Err(usage(format!("--split must be at least {}", ByteSize(MIN_SPLIT))));
        }
        Ok(())
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

/// A target that `cairn.toml` allows HTTP clients to use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TargetName {
    /// The target of this schedule.
    Schedule(String),
    /// A directory in `backup.folders`. A relative path starts at the first of them. It may end in
    /// `?encrypt=0`.
    Path(String),
    /// Another target name, with a key to use in place of the keys of the target's schedules.
    WithKey(Box<TargetName>, TypedKey),
}

/// A key that was typed into the dashboard.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TypedKey {
    Passphrase(String),
    /// An `age` public key, which can only write.
    Recipient(String),
    /// An `age` private key.
    Identity(String),
}

impl std::fmt::Debug for TypedKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TypedKey(..)")
    }
}

impl TypedKey {
    pub fn credentials(&self) -> Credentials {
        let mut credentials = Credentials::default();
        match self.clone() {
            Self::Passphrase(text) => credentials.passphrase = Some(text),
            Self::Recipient(text) => credentials.recipients.push(text),
            Self::Identity(text) => credentials.identities.push(text),
        }
        credentials
    }
}

/// Adds a new or existing target to `backup.folders`. Only the volume's owner may send it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddBackupFolder {
    pub path: String,
    /// Refuse a folder that has no backups.
    pub must_exist: bool,
}

request!(AddBackupFolder, "backup_add_folder", AddedFolder);

/// The response to [`AddBackupFolder`]. As a request, it undoes the addition.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddedFolder {
    pub path: String,
    /// Whether the directory was created. It is then removed again if it is still empty.
    pub is_created: bool,
}

request!(AddedFolder, "backup_withdraw_folder", ());

/// Describes a target without its keys.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DescribeTarget {
    pub target: TargetName,
}

request!(DescribeTarget, "backup_describe", TargetDescription);

/// The response to [`DescribeTarget`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub struct TargetDescription {
    /// Its path, or its URL without secrets.
    pub location: String,
    /// `None` before its first backup.
    pub encryption: Option<Encryption>,
    /// Whether it needs a key for reading that no schedule supplies.
    pub needs_key: bool,
    /// Whether the volume has made backups to it that are not there now, as on an unplugged disk.
    #[serde(default)]
    pub is_missing: bool,
    /// Whether the volume knows the public keys that it is encrypted to.
    #[serde(default)]
    pub has_recipients: bool,
    pub is_on_volume_disk: bool,
    /// If the directory is not itself a target, the targets directly inside it.
    pub nested: Vec<String>,
}

/// Writes a file of a backup, or a tar archive of a path, to a file descriptor of the client.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DownloadBackup {
    pub target: TargetName,
    /// A backup's ID or a time (default: the newest).
    pub at: Option<String>,
    pub path: Vec<u8>,
    pub as_tar: bool,
    pub fd: i32,
}

request!(DownloadBackup, "backup_download", ());

/// Like [`CreateBackup`], for a configured target.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportBackup {
    pub target: TargetName,
    pub path: Vec<u8>,
    pub backend: Option<String>,
    pub options: Options,
}

request!(ExportBackup, "backup_export", Created);

/// Lists the backups of a target.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListBackups {
    pub target: TargetName,
    /// List only the backups of this backend.
    pub backend: Option<String>,
}

request!(ListBackups, "backup_list", ListedBackups);

/// Lists a directory of a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BrowseBackup {
    pub target: TargetName,
    /// A backup's ID or a time (default: the newest).
    pub at: Option<String>,
    pub path: Vec<u8>,
    /// List the names that follow this one.
    pub after: Vec<u8>,
    pub limit: usize,
}

request!(BrowseBackup, "backup_browse", BackupDirectory);

/// Verifies a target.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerifyBackups {
    pub target: TargetName,
    /// The share of the file data to read, up to 1.
    pub fraction: f64,
}

request!(VerifyBackups, "backup_verify", Verified);

/// Reads every file of a backup as a restore would, and checks it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrillBackup {
    pub target: TargetName,
    /// A backup's ID or a time (default: the newest).
    pub at: Option<String>,
}

request!(DrillBackup, "backup_drill", Restored);

/// Removes the backups that no rule keeps.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PruneBackups {
    pub target: TargetName,
    pub rules: Retention,
    pub dry_run: bool,
}

request!(PruneBackups, "backup_prune", Pruned);

/// Holds, releases or removes one backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChangeBackup {
    pub target: TargetName,
    pub id: String,
    pub change: BackupChange,
}

request!(ChangeBackup, "backup_change", ChangedBackup);

/// Restores a backup, or one path of it, at a new path in the volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportBackup {
    pub target: TargetName,
    /// A backup's ID or a time (default: the newest).
    pub at: Option<String>,
    pub path: Vec<u8>,
    /// Defaults to `restored-ID` in the root.
    pub to: Option<Vec<u8>>,
    /// Also copy the files to this backend.
    pub backend: Option<String>,
}

request!(ImportBackup, "backup_import", ImportedBackup);

/// Creates restored files directly from their original blocks, so that they keep their CIDs. Each
/// such change is a [`Graft`].
///
/// The client has the backup, and supplies its blocks through two pipes (see
/// [`crate::protocol::block_pipe`]).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MakeGrafts {
    /// The directory that the paths of the grafts start at.
    pub top: Vec<u8>,
    pub grafts: Vec<Graft>,
    /// The client's descriptor to write requests for blocks to.
    pub request_fd: i32,
    /// The client's descriptor to read the blocks from.
    pub response_fd: i32,
}

request!(MakeGrafts, "backup_graft", Vec<Option<GraftFailure>>);

named_enum! {
    /// The state that a backup is put in.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum BackupChange {
        Held = "held",
        Released = "released",
        Removed = "removed",
    }
}

/// The response to [`ChangeBackup`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChangedBackup {
    pub id: String,
    pub state: BackupChange,
}

/// The response to [`BrowseBackup`].
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackupDirectory {
    /// ID of the backup.
    pub id: String,
    /// The moment that the backup shows (RFC 3339).
    pub created: String,
    /// The directory that was backed up.
    pub source: String,
    pub entries: Vec<BackupFile>,
    /// The last name, percent-encoded, if more follow.
    pub next: Option<String>,
}

/// The response to [`ImportBackup`].
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct ImportedBackup {
    /// ID of the backup.
    pub id: String,
    /// The destination.
    pub path: String,
    /// Number of names created, other than directories.
    pub files: u64,
    pub bytes: u64,
    /// Paths that the target cannot supply. Everything else was restored.
    pub damaged: Problems,
    /// Policies and quotas that could not be set, and copies that are still missing.
    pub warnings: Problems,
    /// Number of the `warnings` that are about a policy or a quota.
    #[serde(default)]
    pub unset_attributes: u64,
}

/// A backup that was made or drilled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupRecord {
    /// When the work ended (RFC 3339).
    pub time: String,
    /// The ID of the backup.
    pub id: String,
    /// The directory that was backed up. A drill lists each that it has covered.
    pub path: String,
    /// The backup target, without secrets.
    pub target: String,
    /// Number of paths that could not be backed up or restored.
    pub problems: u64,
}

/// What this machine knows about the volume's backups in one target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = BackupTargetStatus)]
pub struct TargetStatus {
    /// The name that `--to` and `--from` accept.
    pub name: String,
    /// Its path, or its URL without settings.
    pub target: String,
    /// The newest backup that is complete, and not known to be damaged.
    pub last_good_backup: Option<BackupRecord>,
    /// When the last verification ended (RFC 3339), whatever it found.
    pub last_verification: Option<String>,
    /// When the last drill ended (RFC 3339), whatever it found.
    pub last_drill: Option<String>,
    /// The IDs of the backups that are known to be damaged.
    pub damaged_backups: Vec<String>,
}

impl BackupRecord {
    /// Describes the drill that has just restored the last of `manifests`.
    ///
    /// The earlier manifests are the backups that the same drill restored before. The record lists
    /// their paths too, if they are of the same volume.
    pub fn of_drill(manifests: &[Manifest], target: &Location, report: &Restored) -> Self {
        let latest = manifests.last();
        let volume = latest.map(|manifest| &manifest.volume);
        let mut paths: Vec<&str> = manifests
            .iter()
            .filter(|manifest| Some(&manifest.volume) == volume)
            .map(Manifest::shown_path)
            .collect();
        paths.dedup();

        Self {
            time: rfc3339(SystemClock.now()),
            id: latest.map(|manifest| manifest.id.clone()).unwrap_or_default(),
            path: paths.join(", "),
            target: target.to_string(),
            problems: report.damaged.count + report.failed.count,
        }
    }
}
