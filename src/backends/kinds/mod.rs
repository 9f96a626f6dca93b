//! The storage kinds, one module each. `object` holds the code shared by S3, Azure, GCS and
//! `WebDAV`.

pub(super) mod azure;
pub(super) mod cluster;
pub(super) mod dir;
pub(super) mod gcs;
pub(super) mod kubo;
pub(super) mod memory;
pub(super) mod object;
pub mod peer;
pub(super) mod pinata;
pub(super) mod pinning;
pub(super) mod s3;
pub(super) mod sftp;
pub(super) mod webdav;
