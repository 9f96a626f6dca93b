//! Storage backends: the [`Backend`] trait and its implementations, and the storage node.
//!
//! A backend stores blocks by CID, plus a few small names that point to manifest CIDs.
//!
//! - [`Backend`] is the interface, and [`Capabilities`] says what one backend supports. The
//!   implementations are in `kinds/` and share code in `layout/`, `http/` and `ipfs/`.
//! - [`BackendSpec`] is a backend's entry in the configuration, and [`open()`] opens it.
//! - [`BackendKind`] connects an implementation to its URLs; [`register`] adds one from outside
//!   this crate.
//! - [`BackendError`] has an [`ErrorKind`], on which retries and health tracking depend.
//! - [`wrap`] has the middleware for retries, timeouts, limits and metrics. It forwards every
//!   method.
//! - [`node`] has two HTTP servers: the storage node and the IPFS gateway.
//!
//! # Invariants
//!
//! - A backend's responses are not trusted until the data has been re-hashed.
//! - Backends hold no policy: `cairnfs-replication` decides what is stored, moved or deleted.
//! - Every call is idempotent, and a cancelled call leaves no partial write visible.
//! - Each implementation must pass the [`conformance`] suite.

#![cfg_attr(
    not(all(
        feature = "azure",
        feature = "filecoin",
        feature = "gcs",
        feature = "rclone",
        feature = "s3",
        feature = "sftp",
        feature = "webdav"
    )),
    allow(
        dead_code,
        unused_imports,
        unused_macros,
        reason = "some shared code is used only by the kinds that are disabled"
    )
)]

mod backend;
pub mod check;
pub mod conformance;
pub mod encryption;
mod error;
mod exposure;
mod http;
mod ipfs;
pub mod journal;
mod kinds;
mod layout;
mod leaves;
mod marker;
pub mod node;
mod notice;
pub mod open;
mod operation;
mod overlap;
mod pacing;
mod registry;
pub mod scratch;
mod settings;
mod spec;
#[cfg(test)]
mod tests;
mod url_input;
mod url_options;
#[cfg(any(test, feature = "testing"))]
pub mod watched;
pub mod wrap;

pub use self::backend::Trial;
pub use self::backend::{Backend, Capabilities, Layout, ListPage, Presence, Usage};
#[cfg(any(test, fuzzing))]
pub use self::encryption::keyring::fuzz::fuzz_keyring;
pub use self::error::Condition;
pub use self::error::{BackendError, ErrorKind};
pub use self::exposure::{
    Clearance, Destination, EncryptionChoice, Withheld, check_changed_backend, check_new_backend,
    is_public,
};
pub use self::http::client as http_client;
pub use self::http::rejections::forget_rejected_passwords;
pub use self::http::trust::Trust;
pub use self::journal::{JournalMode, JournalStore, RECORD_MAGIC, RecordCipher};
pub use self::kinds::cluster::ClusterBackend;
pub use self::kinds::dir::DirBackend;
pub use self::kinds::dir::marker_at;
pub use self::kinds::dir::removable::{Removable, disk_id, pinned_disk};
pub use self::kinds::kubo::{KuboBackend, Publisher, Retriever};
#[cfg(any(test, feature = "testing"))]
pub use self::kinds::memory::MemoryBackend;
pub use self::kinds::object_lock::{ObjectLock, Renewed};
pub use self::kinds::peer;
pub use self::kinds::pinning::PinningBackend;
#[cfg(feature = "rclone")]
pub use self::kinds::rclone::login::DriveLogin;
pub use self::layout::archived::{archived_error, has_encountered_archived};
pub use self::layout::blocks::block_paths;
pub use self::layout::pack::encoded::age_payload::{
    Identity as AgeIdentity, NewFile as NewAgeFile, Payload as AgePayload,
    Recipient as AgeRecipient,
};
pub use self::layout::pack::encoded::age_stream;
#[cfg(any(test, fuzzing))]
pub use self::layout::pack::fuzz::fuzz_pack;
pub use self::layout::pack::index::copy_indexes;
pub use self::layout::pack_layout::PackHealth;
pub use self::layout::page_header::PageHeader;
pub use self::layout::plain_folder::PlainFolder;
pub use self::leaves::{Leaves, Source};
pub use self::marker::{MARKER, NoMarker};
pub use self::notice::{Notice, Topic};
pub use self::open::{InvalidBackendUrl, kind_of, open, open_in, publisher, retriever};
pub use self::open::{object_lock, with_recorded_lock};
pub use self::operation::Operation;
pub use self::overlap::mount_point_of;
pub use self::overlap::{overlaps, refuse_overlap};
pub use self::registry::config::{BackendConfig, OpenContext};
pub use self::registry::kind::{BackendKind, UrlParser};
pub use self::registry::setting::Setting;
pub use self::registry::table::{RegisterError, register};
pub use self::registry::table::{all_kinds, kind_named, url_forms};
pub use self::registry::url_secrets;
pub use self::settings::{Micros, PlaceOptions, PlaceSettings, Price, Scrub};
pub use self::spec::BackendSpec;
pub use self::url_options::UrlOptions;
