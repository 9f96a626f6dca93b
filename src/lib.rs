//! Cairn: a FUSE filesystem with transparent replication.
//!
//! A [`Volume`] is one filesystem. Each of its files has an IPFS [`Cid`] and is copied to the
//! storage backends that a [`Policy`] selects. The metadata is copied there too, in Parquet, so a
//! volume can be recovered from its backends alone.
//!
//! # Example
//!
//! ```
//! use cairnfs::{CreateOptions, Volume, VolumeMode};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let temp = tempfile::tempdir()?;
//! let dir = temp.path().join("volume");
//! let backend = format!("file://{}", temp.path().join("backend").display());
//! Volume::create(&dir, &CreateOptions::new(vec![backend]))?;
//!
//! let volume = Volume::open(&dir, &VolumeMode::default())?;
//! volume.write_file("hello.txt", b"hello world")?;
//! let cid = volume.cid("hello.txt")?;
//! assert_eq!(cid.to_string(), "bafkreifzjut3te2nhyekklss27nh3k72ysco7y32koao5eei66wof36n5e");
//! volume.close()?;
//! # Ok(())
//! # }
//! ```
//!
//! # Where to start
//!
//! | Task | Items |
//! |---|---|
//! | Create, open or recover a volume | [`Volume`], [`CreateOptions`], [`VolumeMode`], [`RecoverOptions`], [`Recovered`] |
//! | Choose replication and caching | [`Policy`], [`Level`], [`LocalChange`], [`LocalRole`], [`Config`] |
//! | Use POSIX operations without a mount | [`Vfs`], [`OpenOptions`], [`Ino`], [`Name`], [`FileKind`] |
//! | Mount a volume | [`run_mount`], [`MountRequest`], [`MountOptions`] |
//! | Send a command to a mounted volume | [`connect`], [`Command`] |
//! | Work with content identifiers | [`Cid`], [`Block`], [`Profile`] |
//! | Implement a storage backend | [`Backend`], [`Capabilities`], [`BackendError`], [`backends::register`], [`backends::BackendKind`] |
//! | Handle errors | [`Failure`], [`ErrorCode`], [`VfsError`] |
//!
//! # Cargo features
//!
//! `azure`, `filecoin`, `gcs`, `rclone` (with Google Drive), `s3`, `sftp` and `webdav` each enable
//! that backend kind, and are on by default. A URL of a kind that is not built is an error that
//! names the feature. Directories, storage nodes and the IPFS kinds are always built.
//!
//! # Modules
//!
//! The modules are the layers of the implementation, described in
//! `src/docs/internals/architecture.md`.

mod admin;
pub mod api;
pub mod archive;
pub mod backends;
pub mod cli;
pub mod config;
pub mod content;
pub mod daemon;
pub mod fuse;
pub mod metadata;
pub mod node;
mod protocol;
pub mod replication;
pub mod runtime;
pub mod store;
pub mod telemetry;
pub mod types;
pub mod vfs;
mod volume;

pub use self::api::{Command, ErrorCode, Failure, connect};
pub use self::backends::{Backend, BackendError, Capabilities};
pub use self::config::{Config, LocalChange, LocalRole};
pub use self::content::Profile;
pub use self::daemon::{
    CreateOptions, MountRequest, RecoverOptions, Volume, VolumeMode, run_mount,
};
pub use self::fuse::MountOptions;
pub use self::replication::{Level, Policy, Recovered};
pub use self::types::{Block, Cid, FileKind, Ino, Name};
pub use self::vfs::{OpenOptions, Vfs, VfsError};
