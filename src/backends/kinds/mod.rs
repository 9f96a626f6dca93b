//! The built-in backend kinds, one module each, and their list for the registry.
//!
//! A new kind needs a folder with a `descriptor.rs`, and its `mod` line and entry in this file.
//! `object` holds the code shared by S3, Azure, GCS, `WebDAV`, rclone and Filecoin. `memory` has no
//! URL.

pub(super) mod azure;
pub(super) mod cluster;
pub(super) mod dir;
#[cfg(feature = "filecoin")]
pub(super) mod filecoin;
pub(super) mod gcs;
pub(super) mod kubo;
pub(super) mod memory;
pub(super) mod object;
pub mod peer;
pub(super) mod pinata;
pub(super) mod pinning;
#[cfg(feature = "rclone")]
pub(super) mod rclone;
pub(super) mod s3;
pub(super) mod sftp;
pub(super) mod webdav;

use super::registry::kind::BackendKind;

/// The built-in kinds, in the order in which help and the dashboard list them.
pub(super) static BUILT_IN: &[&BackendKind] = &[
    &dir::descriptor::KIND,
    &dir::descriptor::CAR,
    &dir::descriptor::PARQUET,
    &s3::descriptor::KIND,
    &azure::descriptor::KIND,
    &gcs::descriptor::KIND,
    &sftp::descriptor::KIND,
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
pub(super) const FEATURES: &[(&str, &[&str])] =
    &[("filecoin", &["filecoin", "filecoin+http"]), ("rclone", &["rclone", "gdrive"])];
