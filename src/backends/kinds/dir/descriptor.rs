//! The registry entries of the directory kinds: plain blocks, CAR archives and Parquet tables.
//!
//! All three open a [`DirBackend`], and differ in their use of packs. The plain kind packs blocks
//! unless its URL disables that. The other two store every block in a pack, which is a CAR or
//! Parquet file.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use url::Url;

use super::as_is::Folder;
use super::backend::DirBackend;
use super::removable::{DISK, MAX_AWAY, REMOVABLE, check_setting};
use super::settings::DirSettings;
use super::suitability::allows_large_directories;
use crate::backend::Backend;
use crate::error::Result;
use crate::layout::as_is::AsIsBackend;
use crate::layout::pack::{self, PackBackend, PackFormat};
use crate::registry::config::{BackendConfig, OpenContext};
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;
use crate::settings::CONTROL_CHARACTER;

pub(crate) static KIND: BackendKind =
    directory_kind("dir", &[("file", "Plain blocks")], "file:///path").with_settings(&[
        Setting::ENCRYPT,
        Setting::COMPRESS,
        Setting::PACKS,
        Setting::PACK_SIZE,
        Setting::AS_IS,
        REMOVABLE,
        MAX_AWAY,
        DISK,
    ]);

pub(crate) static CAR: BackendKind =
    directory_kind("car", &[("car", "CAR archives")], "car:///path");

pub(crate) static PARQUET: BackendKind =
    directory_kind("parquet", &[("parquet", "Parquet tables")], "parquet:///path");

/// Builds a registry entry with the properties that the three kinds share.
const fn directory_kind(
    name: &'static str,
    schemes: &'static [(&'static str, &'static str)],
    url_form: &'static str,
) -> BackendKind {
    BackendKind::new(name, schemes, url_form, parse)
        .with_title("Directory", "A directory on another disk or on a mounted network share.")
        .with_address("Directory", "/mnt/disk-b/cairn")
        .with_settings(&[Setting::PACK_SIZE, REMOVABLE, MAX_AWAY, DISK])
        .with_auth_help("the credentials of a remote backend (a directory needs none)")
}

/// Parses the path in a `file:`, `car:` or `parquet:` URL. The settings start at their defaults.
fn parse(url: &Url) -> Result<Box<dyn BackendConfig>, String> {
    let scheme = url.scheme();
    // Only a `file:` URL can be converted to a path.
    let file_url = Url::parse(&format!("file{}", &url.as_str()[scheme.len()..]));
    let has_host = url.host_str().is_some_and(|host| !host.is_empty());
    let path = file_url.ok().and_then(|url| url.to_file_path().ok());
    let path = match path {
        Some(path) if !has_host => path,
        _ => return Err(format!("write {scheme}:///absolute/path")),
    };
    if path.as_os_str().as_bytes().iter().any(u8::is_ascii_control) {
        return Err(CONTROL_CHARACTER.into());
    }

    Ok(match PackFormat::named(scheme) {
        Some(format) => Box::new(ArchiveSettings { format, path, pack_size: pack::BYTES }),
        None => Box::new(DirSettings::of(path)),
    })
}

/// Returns the last component of `path`, in lower case.
fn last_component(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().to_lowercase()
}

/// Wraps a directory in the pack layout, which stores many blocks in one file.
fn open_pack_layout(
    kind: &'static str,
    directory: Arc<DirBackend>,
    limits: pack::Limits,
    cache_dir: Option<&Path>,
) -> Result<PackBackend> {
    let id = directory.id();
    let pack_store = Arc::new(directory.packs()?);
    PackBackend::new(kind, directory, pack_store, id, limits, cache_dir)
}

impl BackendConfig for DirSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Some(Self::set(self, key, value)?.map_err(String::from))
    }

    fn default_id(&self) -> String {
        last_component(&self.path)
    }

    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        self.local_path() == other.local_path()
    }

    fn remote_host(&self) -> Option<String> {
        share_host(&self.path)
    }

    fn local_path(&self) -> Option<&Path> {
        Some(&self.path)
    }

    /// Delaying uploads to combine them would save no fees on a directory. It would only leave a
    /// file with one replica fewer for longer, while newer metadata already refers to it.
    fn delays_small_uploads(&self) -> bool {
        false
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>> {
        let OpenContext { options, create, cache_dir, .. } = context;
        if options.as_is {
            let files = Arc::new(Folder::open(self.path)?);
            return Ok(Arc::new(AsIsBackend::new(files, options, cache_dir)?));
        }

        let directory = Arc::new(DirBackend::open(&self.path, options, create)?);
        let writes_packs = self.packs && !directory.capabilities().read_only;
        // Existing packs must stay readable even when packing is disabled.
        if !writes_packs && !directory.has_packs() {
            return Ok(directory);
        }

        let packs_leaves = writes_packs && allows_large_directories(&directory.blocks.root_dir.dir);
        let backend = open_pack_layout(KIND.name, directory, self.limits(), cache_dir)?;
        Ok(Arc::new(if packs_leaves { backend.with_leaf_packs() } else { backend }))
    }
}

/// The parsed URL of a directory that stores every block in an archive.
struct ArchiveSettings {
    format: PackFormat,
    path: PathBuf,
    /// Target archive size in bytes.
    pack_size: usize,
}

impl BackendConfig for ArchiveSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        let result = if key == pack::PACK_SIZE {
            pack::size(value).map(|size| self.pack_size = size)
        } else {
            check_setting(key, value)?
        };
        Some(result.map_err(String::from))
    }

    fn default_id(&self) -> String {
        last_component(&self.path)
    }

    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        self.local_path() == other.local_path()
    }

    fn remote_host(&self) -> Option<String> {
        share_host(&self.path)
    }

    fn local_path(&self) -> Option<&Path> {
        Some(&self.path)
    }

    fn delays_small_uploads(&self) -> bool {
        true
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>> {
        let directory = Arc::new(DirBackend::open(&self.path, context.options, context.create)?);
        let limits = pack::Limits::archives(self.format, self.pack_size);
        Ok(Arc::new(open_pack_layout(self.format.name(), directory, limits, context.cache_dir)?))
    }
}

/// Returns the server of a directory on a network share.
fn share_host(path: &Path) -> Option<String> {
    cairnfs_base::runtime::file_server_of(path).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the mount table");
        None
    })
}
