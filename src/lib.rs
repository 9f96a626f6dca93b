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
//! # Crates
//!
//! This crate has the daemon, the HTTP API and the command line. The layers below them are the
//! crates `cairnfs-*`, which `src/docs/design/architecture.md` describes. Their interfaces change
//! with every release, so use only what this crate exports.

#![warn(missing_docs)]

pub mod api;
mod cli;
pub mod daemon;
mod version;

/// Export of a tree as a CAR archive.
pub mod archive {
    pub use cairnfs_archive::{ArchiveError, ExportReport, export};
}

/// Storage backends: the trait, and the registration of new kinds.
pub mod backends {
    pub use cairnfs_backends::{
        Backend, BackendConfig, BackendError, BackendKind, BackendSpec, Capabilities, DirBackend,
        ErrorKind, InvalidBackendUrl, Layout, Leaves, ListPage, OpenContext, PlaceOptions,
        PlaceSettings, Presence, RegisterError, Setting, UrlParser, Usage, conformance, open,
        register,
    };
}

/// The sections of a volume's [`Config`].
pub mod config {
    pub use cairnfs_volume::config::{
        CapacityConfig, CheckpointConfig, Config, ConfigError, EventsConfig, HookConfig,
        HttpConfig, LocalChange, LocalRole, LogConfig, MountConfig, Origin, ReplicationConfig,
        RuntimeSettings, StoreConfig,
    };
}

/// Conversion of bytes and directories to DAGs.
pub mod content {
    pub use cairnfs_base::content::{
        ContentError, DirectoryEntry, DirectoryEstimate, Link, Load, Profile, Sink,
        build_directory, import_file,
    };
}

/// The options of a mount.
pub mod fuse {
    pub use cairnfs_vfs::fuse::MountOptions;
}

/// The metadata that a [`Vfs`] takes and returns.
pub mod metadata {
    pub use cairnfs_metadata::{
        Created, EventQuery, InodeRecord, NewNode, QuotaLimits, QuotaUsage, RenameMode,
        SetAttributes,
    };
}

/// The parts of a [`Policy`], and the result of a recovery.
pub mod replication {
    pub use cairnfs_replication::{
        Domain, InvalidPolicy, Level, OnDegraded, Policy, Recovered, Strategy, TierClock, TierRule,
        Unsent, WaitOn, WriteResult,
    };
}

/// Identifiers, names, sizes and times.
pub mod types {
    pub use cairnfs_base::types::{
        AccessTimes, BackendId, Block, ByteSize, Cid, FileKind, Ino, InvalidName, Name, Timestamp,
        VolumeId,
    };
}

/// POSIX operations without a mount.
pub mod vfs {
    pub use cairnfs_vfs::{
        DirEntry, Errno, FileInfo, HandleId, OpenOptions, SetAttr, StatFs, Vfs, VfsError,
    };
}

pub use cairnfs_backends::{Backend, BackendError, Capabilities};
pub use cairnfs_base::content::Profile;
pub use cairnfs_base::types::{Block, Cid, FileKind, Ino, Name};
pub use cairnfs_replication::{Level, Policy, Recovered};
pub use cairnfs_vfs::fuse::MountOptions;
pub use cairnfs_vfs::{OpenOptions, Vfs, VfsError};
pub use cairnfs_volume::config::{Config, LocalChange, LocalRole};
pub use cairnfs_volume::{CreateOptions, RecoverOptions, Volume, VolumeMode};

pub use self::api::{Command, ErrorCode, Failure, connect};
#[doc(hidden)]
pub use self::cli::main as run_command_line;
pub use self::daemon::{MountRequest, run_mount};
