//! Parses backend URLs, and opens a backend within a deadline.
//!
//! The functions that open a backend return two levels of errors. The outer error is one that
//! should stop the caller, such as an invalid configuration. The inner error concerns only that
//! backend, which may be reachable later.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::open::open_with_keys;
use cairnfs_backends::{
    Backend, BackendError, BackendSpec, ErrorKind, marker_at, overlaps, refuse_overlap, wrap,
};
use cairnfs_base::runtime::progress::unless_stalled_blocking;
use cairnfs_base::types::error::{Result, usage};

/// Timeout for opening a backend. After a timeout, a later health probe opens it.
pub(crate) const OPEN_DEADLINE: Duration = Duration::from_secs(5);

/// The time without progress after which a call to a backend from [`open_reader`] fails.
const READER_DEADLINE: Duration = Duration::from_mins(2);

/// Subdirectory of the volume folder that caches the pack indexes of the backends.
pub(crate) const PACK_INDEX_DIR: &str = "places";

/// Parses `urls` and returns `existing` plus the new backends, each with a unique id. Duplicate
/// URLs are skipped.
pub fn parse_backends(urls: &[String], existing: &[BackendSpec]) -> Result<Vec<BackendSpec>> {
    let mut specs = existing.to_vec();
    for url in urls {
        let taken: Vec<_> = specs.iter().map(|spec| spec.id.clone()).collect();
        let spec = BackendSpec::parse(url, &taken).map_err(usage)?;
        if !specs.iter().any(|other| other.url == spec.url) {
            specs.push(spec);
        }
    }
    Ok(specs)
}

/// Fails if the directory of the backend `new` lies inside that of one of the `others`, or around
/// it. Whatever removes the outer directory would take both copies.
pub fn refuse_nesting(new: &BackendSpec, others: &[BackendSpec]) -> Result<()> {
    let Some(path) = storage_directory(new) else { return Ok(()) };
    if others.iter().any(|other| other.is_same_backend(new)) {
        return Ok(());
    }

    for other in others {
        let Some(other_path) = storage_directory(other) else { continue };
        let inspect = {
            let path = path.clone();
            let other_path = other_path.clone();
            move || are_nested(&path, &other_path)
        };
        // If a disk hangs or fails, the paths are all that can be compared.
        let inspected = unless_stalled_blocking(OPEN_DEADLINE, inspect)?.flatten();
        let shares_prefix = path.starts_with(&other_path) != other_path.starts_with(&path);
        if inspected.unwrap_or(shares_prefix) {
            return Err(usage(format!(
                "{} and {}, the directory of backend \"{}\", lie inside each other, so they would \
                 not be separate copies",
                path.display(),
                other_path.display(),
                other.id
            ))
            .with_hint("choose a directory on another disk"));
        }
    }
    Ok(())
}

/// Returns the directory in which a backend stores copies, if it has one.
fn storage_directory(spec: &BackendSpec) -> Option<PathBuf> {
    if spec.options().as_is { None } else { spec.path() }
}

/// Returns whether one of two different directories contains the other, unless the backend at
/// `old` has moved to `new`. Returns `None` if they cannot be read.
fn are_nested(new: &Path, old: &Path) -> Option<bool> {
    let identity = |path: &Path| path.metadata().ok().map(|meta| (meta.dev(), meta.ino()));
    let is_same = new == old || identity(new).is_some_and(|new| Some(new) == identity(old));
    if is_same || !overlaps(new, old).ok()? {
        return Some(false);
    }

    let has_moved = marker_at(new).ok()?.is_some() && marker_at(old).ok()?.is_none();
    Some(!has_moved)
}

/// Opens a backend after checking that it does not overlap the volume folder or the mount point.
/// With `create`, a backend that does not exist yet is initialized. One that would publish
/// plaintext without `public=1` is opened read-only.
///
/// The inner error means that the backend is currently unreachable, for example because its disk
/// hangs.
///
/// # Errors
/// `Usage` for an overlap, an invalid path, or a new backend whose parent directory is missing.
pub fn open_backend(
    spec: &BackendSpec,
    volume: &Path,
    mountpoint: Option<&Path>,
    create: bool,
) -> Result<Result<Arc<dyn Backend>, BackendError>> {
    open_backend_with(spec, volume, KeyStore::of_volume(volume), mountpoint, create)
}

/// Opens a backend read-only, with the retries and the limits that a mount would give it. The two
/// levels of the result are those of [`open_backend`].
pub(crate) fn open_reader(
    spec: &BackendSpec,
    volume: &Path,
    keys: KeyStore,
) -> Result<Result<Arc<dyn Backend>, BackendError>> {
    let mountpoint = None;
    let create = false;
    let opened = open_backend_with(&spec.read_only(), volume, keys, mountpoint, create)?;
    Ok(opened.map(|backend| wrap::for_spec(backend, READER_DEADLINE, spec)))
}

/// Like [`open_backend`], for a temporary folder that uses the keys of a volume.
pub(crate) fn open_backend_with(
    spec: &BackendSpec,
    volume: &Path,
    keys: KeyStore,
    mountpoint: Option<&Path>,
    create: bool,
) -> Result<Result<Arc<dyn Backend>, BackendError>> {
    open_backend_within(spec, volume, keys, mountpoint, create, OPEN_DEADLINE)
}

/// Like [`open_backend_with`], but gives up after `stall_timeout` without progress.
pub(crate) fn open_backend_within(
    spec: &BackendSpec,
    volume: &Path,
    keys: KeyStore,
    mountpoint: Option<&Path>,
    create: bool,
    stall_timeout: Duration,
) -> Result<Result<Arc<dyn Backend>, BackendError>> {
    let stores_keys = create && spec.is_encrypted() && !spec.is_read_only();
    let deadline = spec.open_deadline(stall_timeout, create);

    let spec = if spec.is_withheld() { spec.read_only() } else { spec.clone() };
    let volume = volume.to_owned();
    let mountpoint = mountpoint.map(Path::to_owned);
    let open = move || {
        if create {
            spec.check_parent().map_err(usage)?;
        }

        if let Some(path) = spec.path() {
            match refuse_overlap(&path, &volume, mountpoint.as_deref()) {
                // A failed disk is no evidence of an overlap and must not block the other backends.
                Err(error) if error.kind == ErrorKind::Unavailable && !create => {
                    return Ok(Err(error));
                }
                refused => refused.map_err(usage)?,
            }
        }

        if stores_keys && let Err(error) = super::keys::set_up(&spec, &keys) {
            return Ok(Err(error));
        }
        Ok(open_with_keys(&spec, create, Some(&volume.join(PACK_INDEX_DIR)), Some(keys)))
    };

    // `open` runs on a thread of its own, which is abandoned if it hangs.
    let Some(opened) = unless_stalled_blocking(deadline, open)? else {
        let text =
            format!("no response within {deadline:?}; check whether its server or disk is hung");
        return Ok(Err(BackendError::new(ErrorKind::Timeout, text)));
    };
    opened
}
