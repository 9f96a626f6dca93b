//! [`BackendConfig`]: the parsed, kind-specific part of a backend URL, which opens the backend.

use std::any::Any;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::backend::Backend;
use crate::error::BackendError;
use crate::layout::plain_folder::PlainFolderSlot;
use crate::settings::PlaceOptions;

/// The address and kind-specific settings of one backend.
///
/// The kind's parser creates it from a URL. Cairn then calls [`set`](Self::set) for each query
/// parameter that the kind declares, and [`check`](Self::check) once. URLs are parsed often, and
/// also while the storage is unreachable, so only [`open`](Self::open) may perform I/O.
///
/// Error strings are shown to the user. They should say what to write instead, and must not
/// contain secrets.
pub trait BackendConfig: Any {
    /// Applies a query parameter. Returns `None` if `key` is not a setting of this kind.
    fn set(&mut self, _key: &str, _value: &str) -> Option<Result<(), String>> {
        None
    }

    /// Checks that the required settings are present and consistent with each other.
    fn check(&self) -> Result<(), String> {
        Ok(())
    }

    /// Returns the text from which the backend ID is derived if the URL has no `id=`, such as the
    /// bucket name. Characters other than `a-z` and `0-9` become hyphens.
    fn default_id(&self) -> String;

    /// Returns whether `other` addresses the same storage, regardless of credentials and other
    /// settings. `other` may be of any kind; use its `downcast_ref` method.
    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool;

    /// Returns the server's host name, or `None` if the storage is on this machine. It is the
    /// default for the placement labels `host=`, `site=` and `provider=`.
    fn remote_host(&self) -> Option<String>;

    /// Returns the directory, if the storage is one. Cairn rejects a directory that overlaps the
    /// volume or its mountpoint.
    fn local_path(&self) -> Option<&Path> {
        None
    }

    /// Returns whether uploads of small files are delayed by default, so that they can share one
    /// request. This is worthwhile if [`Backend::put_many`] is much cheaper than separate puts.
    fn delays_small_uploads(&self) -> bool {
        false
    }

    /// Returns the reason why anyone may be able to read the stored blocks, or `None` if they are
    /// private. Cairn writes no plaintext there unless the URL has `public=1`, so such a kind must
    /// declare [`Setting::PUBLIC`](crate::Setting::PUBLIC).
    fn exposure(&self) -> Option<&'static str> {
        None
    }

    /// Opens the backend. May block, and may be called from inside an async runtime.
    ///
    /// # Errors
    /// `Unavailable` if the storage is unreachable, or if it is missing and
    /// [`OpenContext::create`] is not set.
    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError>;
}

impl dyn BackendConfig {
    /// Returns the concrete configuration if it has type `T`.
    pub fn downcast_ref<T: BackendConfig>(&self) -> Option<&T> {
        (self as &dyn Any).downcast_ref()
    }
}

/// The arguments of [`BackendConfig::open`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct OpenContext<'a> {
    /// The settings common to all kinds that the backend itself must apply.
    pub options: PlaceOptions,
    /// Whether missing storage is initialised. This is set only when a backend is added, so that
    /// an unplugged disk is never replaced by an empty one.
    pub create: bool,
    /// A directory in which this backend may cache state, such as an index. It may not exist yet.
    pub cache_dir: Option<&'a Path>,
    /// A file in which the storage below the pack layout may cache its listing.
    pub(crate) listing_cache: Option<&'a Path>,
    /// The time limit for the requests that open the backend.
    #[doc(hidden)]
    pub deadline: Duration,
    pub(crate) plain_folder: Option<&'a PlainFolderSlot>,
}
