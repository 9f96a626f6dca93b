//! The built-in backend kinds, one module each, and their list for the registry.
//!
//! A new kind needs a folder with a `descriptor.rs`, and its `mod` line and entry in this file.
//! `object` holds the code shared by S3, Azure, GCS, SFTP, `WebDAV`, rclone and Filecoin, and
//! `object_lock` the interface to Object Lock. `memory` has no URL.

#[cfg(feature = "azure")]
pub(super) mod azure;
pub(super) mod cluster;
pub(super) mod dir;
#[cfg(feature = "filecoin")]
pub(super) mod filecoin;
#[cfg(feature = "gcs")]
pub(super) mod gcs;
pub(super) mod kubo;
#[cfg(any(test, feature = "testing"))]
pub(super) mod memory;
#[cfg(feature = "object-store")]
pub(super) mod object;
pub(super) mod object_lock;
pub mod peer;
pub(super) mod pinata;
pub(super) mod pinning;
#[cfg(feature = "rclone")]
pub(super) mod rclone;
#[cfg(feature = "s3")]
pub(super) mod s3;
#[cfg(feature = "sftp")]
pub(super) mod sftp;
#[cfg(feature = "webdav")]
pub(super) mod webdav;

use self::object_lock::LockSettings;
use super::registry::config::BackendConfig;
use super::registry::kind::BackendKind;

/// The built-in kinds, in the order in which help and the dashboard list them.
pub(super) static BUILT_IN: &[&BackendKind] = &[
    &dir::descriptor::KIND,
    &dir::descriptor::CAR,
    &dir::descriptor::PARQUET,
    #[cfg(feature = "s3")]
    &s3::descriptor::KIND,
    #[cfg(feature = "azure")]
    &azure::descriptor::KIND,
    #[cfg(feature = "gcs")]
    &gcs::descriptor::KIND,
    #[cfg(feature = "sftp")]
    &sftp::descriptor::KIND,
    #[cfg(feature = "webdav")]
    &webdav::descriptor::KIND,
    #[cfg(feature = "rclone")]
    &rclone::descriptor::KIND,
    #[cfg(feature = "rclone")]
    &rclone::descriptor::DRIVE,
    &peer::descriptor::KIND,
    &kubo::descriptor::KIND,
    &cluster::descriptor::KIND,
    &pinning::descriptor::KIND,
    &pinata::descriptor::KIND,
    #[cfg(feature = "filecoin")]
    &filecoin::descriptor::KIND,
];

/// The cargo features that enable a kind, each with its URL schemes. A build without the feature
/// has no descriptor, but must still reserve the schemes and name the feature in errors.
pub(super) const FEATURES: &[(&str, &[&str])] = &[
    ("azure", &["azblob"]),
    ("filecoin", &["filecoin", "filecoin+http"]),
    ("gcs", &["gcs"]),
    ("rclone", &["rclone", "gdrive"]),
    ("s3", &["s3"]),
    ("sftp", &["sftp"]),
    ("webdav", &["webdavs", "webdav"]),
];

/// Returns the Object Lock settings in `config`, or `None` if its kind has none.
#[cfg(feature = "s3")]
pub(super) fn lock_settings(config: &dyn BackendConfig) -> Option<&dyn LockSettings> {
    let settings = config.downcast_ref::<s3::S3Settings>()?;
    Some(settings)
}

/// Returns `None`, because only S3 has Object Lock.
#[cfg(not(feature = "s3"))]
pub(super) fn lock_settings(_config: &dyn BackendConfig) -> Option<&dyn LockSettings> {
    None
}
