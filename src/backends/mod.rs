//! Storage backends: the [`Backend`] trait and its implementations.
//!
//! A backend stores blocks by CID, plus a few small names that point to manifest CIDs. Its
//! responses are not trusted until the data has been re-hashed. Backends hold no policy:
//! `replication` decides what is stored, moved or deleted.
//!
//! The implementations are in `kinds/` and share code in `layout/`, `http/` and `ipfs/`. The
//! middleware in `wrap/` forwards every method. Each implementation must pass the `conformance`
//! suite. A [`BackendKind`] connects an implementation to its URLs; [`register`] adds one from
//! outside this crate.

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
pub(crate) mod check;
pub mod conformance;
pub(crate) mod encryption;
mod error;
mod exposure;
mod http;
mod ipfs;
pub(crate) mod journal;
mod kinds;
mod layout;
mod leaves;
mod marker;
mod notice;
pub(crate) mod open;
mod operation;
mod overlap;
mod pacing;
mod registry;
mod settings;
mod spec;
#[cfg(test)]
mod tests;
mod url_input;
mod url_options;
#[cfg(test)]
pub(crate) mod watched;
pub mod wrap;

pub(crate) use self::backend::Trial;
pub use self::backend::{Backend, Capabilities, Layout, ListPage, Presence, Usage};
#[cfg(any(test, fuzzing))]
pub use self::encryption::keyring::fuzz::fuzz_keyring;
pub(crate) use self::error::Condition;
pub use self::error::{BackendError, ErrorKind};
pub(crate) use self::exposure::{
    Clearance, Destination, EncryptionChoice, Withheld, check_changed_backend, check_new_backend,
    is_public,
};
pub(crate) use self::http::client as http_client;
pub(crate) use self::http::rejections::forget_rejected_passwords;
pub(crate) use self::http::trust::Trust;
pub(crate) use self::journal::{JournalMode, JournalStore, RECORD_MAGIC, RecordCipher};
pub use self::kinds::cluster::ClusterBackend;
pub use self::kinds::dir::DirBackend;
pub(crate) use self::kinds::dir::marker_at;
pub(crate) use self::kinds::dir::removable::{Removable, disk_id, pinned_disk};
pub use self::kinds::kubo::{KuboBackend, Publisher, Retriever};
pub use self::kinds::memory::MemoryBackend;
pub(crate) use self::kinds::object_lock::{ObjectLock, Renewed};
pub use self::kinds::peer;
pub use self::kinds::pinning::PinningBackend;
#[cfg(feature = "rclone")]
pub(crate) use self::kinds::rclone::login::DriveLogin;
pub(crate) use self::layout::archived::{archived_error, has_encountered_archived};
pub use self::layout::blocks::block_paths;
pub(crate) use self::layout::pack::encoded::age_payload::{
    Identity as AgeIdentity, NewFile as NewAgeFile, Payload as AgePayload,
    Recipient as AgeRecipient,
};
pub(crate) use self::layout::pack::encoded::age_stream;
#[cfg(any(test, fuzzing))]
pub use self::layout::pack::fuzz::fuzz_pack;
pub(crate) use self::layout::pack::index::copy_indexes;
pub(crate) use self::layout::page_header::PageHeader;
pub(crate) use self::layout::plain_folder::PlainFolder;
pub(crate) use self::layout::second_copies::ScrubStep;
pub use self::leaves::{Leaves, Source};
pub(crate) use self::marker::{MARKER, NoMarker};
pub(crate) use self::notice::{Notice, Topic};
pub use self::open::{InvalidBackendUrl, kind_of, open, open_in, publisher, retriever};
pub(crate) use self::open::{object_lock, with_recorded_lock};
pub use self::operation::Operation;
pub(crate) use self::overlap::mount_point_of;
pub use self::overlap::{overlaps, refuse_overlap};
pub use self::registry::config::{BackendConfig, OpenContext};
pub use self::registry::kind::{BackendKind, UrlParser};
pub use self::registry::setting::Setting;
pub use self::registry::table::{RegisterError, register};
pub(crate) use self::registry::table::{all_kinds, kind_named, url_forms};
pub(crate) use self::registry::url_secrets;
pub use self::settings::{Micros, PlaceOptions, PlaceSettings, Price, Scrub};
pub use self::spec::BackendSpec;
pub(crate) use self::url_options::UrlOptions;
