//! Creates the folder, identity and configuration of a new volume.
//!
//! The identity file is written last, and only a folder that has one counts as a volume. An
//! interrupted creation can therefore simply be run again.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use cairnfs_backends::{Backend, BackendSpec, check_new_backend};
use cairnfs_base::runtime::{Bridge, Clock, SystemClock, failpoint};
use cairnfs_base::types::VolumeId;
use cairnfs_base::types::error::{Failure, Result, failed, usage};
use cairnfs_replication::Policy;

use super::backend::aliases;
use super::backend::connect::{PACK_INDEX_DIR, open_backend, parse_backends, refuse_nesting};
use super::folder_check::{SCRATCH_PREFIX, check_folder, unsupported};
use super::handle::Volume;
use super::identity::Identity;
use super::options::{CreateOptions, check_local};
use super::owner::own_new_volume;
use crate::config::{Config, LocalRole, TEMPLATE};

/// The entries that an interrupted creation may have left.
const LEFTOVERS: [&str; 10] = [
    "lock",
    "cairn.toml",
    "cairn.tmp",
    "folder.json",
    "folder.tmp",
    "volume.tmp",
    "daemon.log",
    "keys",
    PACK_INDEX_DIR,
    "lost+found",
];

/// The mode of a volume folder, which only its owner may enter.
const PRIVATE_MODE: u32 = 0o700;
/// The permission bits of a file's group and of other users.
const GROUP_AND_OTHER_BITS: u32 = 0o077;

impl Volume {
    /// Creates a volume: its folder, identity and settings. Initializes its backends.
    ///
    /// # Errors
    /// `Usage` for a non-empty folder, an invalid URL, or a backend that overlaps the folder. Also
    /// for an unencrypted backend that publishes and lacks `public=1`, or that is given beside an
    /// encrypted one and lacks `encrypt=0`.
    pub fn create(dir: &Path, options: &CreateOptions) -> Result<Identity, Failure> {
        let dir = &own_new_volume(dir)?;
        prepare_folder(dir)?;
        let specs = parse_backends(&options.backends, &[])?;
        for (position, spec) in specs.iter().enumerate() {
            check_new_backend(spec, &specs)?;
            refuse_nesting(spec, &specs[..position])?;
        }
        check_local(&options.local, LocalRole::Replica, specs.len())?;
        let specs = initialize_backends(dir, specs)?;

        let identity =
            Identity::new(VolumeId::random(), options.profile.name.to_owned(), SystemClock.now());
        write_settings(dir, &specs, &options.policy, &BTreeMap::new())?;
        Config::set_local(dir, &options.local).map_err(failed)?;
        Config::enable_restore_points(dir).map_err(failed)?;
        failpoint::reach("adopt.configured");
        identity.store(dir)?;
        Ok(identity)
    }
}

/// Initializes the backends of the new volume in `dir`, and returns them. Of several URLs that may
/// lead to the same storage, only the first is kept.
fn initialize_backends(dir: &Path, specs: Vec<BackendSpec>) -> Result<Vec<BackendSpec>> {
    let bridge = Bridge::start(1)?;
    let mut distinct: Vec<(BackendSpec, Arc<dyn Backend>)> = Vec::new();
    for spec in specs {
        let create_if_missing = true;
        let backend = open_backend(&spec, dir, None, create_if_missing)?;
        let backend = backend.map_err(|e| failed(format!("backend {}: {e}", spec.id)))?;

        // A backend that cannot be compared, for which the result is `None`, counts as an alias.
        let is_alias = |(known, opened): &(BackendSpec, Arc<dyn Backend>)| {
            aliases::is_alias((known, opened), (&spec, &backend), &bridge) != Some(false)
        };
        match distinct.iter().find(|known| is_alias(known)) {
            Some((known, _)) => {
                tracing::warn!("{} is the same backend as {}", spec.url, known.url);
            }
            // The URL of a removable disk is tied to the id of the disk that is there now.
            None => distinct.push((spec.pinned_if_removable(backend.id()), backend)),
        }
    }

    Ok(distinct.into_iter().map(|(spec, _)| spec).collect())
}

/// Creates the folder of a new volume, or checks that it is empty.
pub fn prepare_folder(dir: &Path) -> Result<()> {
    if Identity::exists(dir) {
        return Err(usage(format!("{} is already a cairn volume", dir.display())));
    }

    let io = |e| failed(format!("{}: {e}", dir.display()));
    std::fs::create_dir_all(dir).map_err(io)?;
    let occupied = std::fs::read_dir(dir)?.filter_map(Result::ok).any(|entry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        !LEFTOVERS.contains(&name.as_str()) && !name.starts_with(SCRATCH_PREFIX)
    });
    if occupied {
        return Err(usage(format!(
            "{} is not empty; choose an empty or new folder",
            dir.display()
        )));
    }

    make_private(dir)?;

    // Only warn: offline commands may still work on this filesystem.
    if let Err(failure) = check_folder(dir) {
        tracing::warn!("this volume will not mount: {failure}");
    }
    Ok(())
}

/// Closes a volume folder to other users, because it holds all file data regardless of the
/// permissions inside the mount. A filesystem that ignores `chmod` only causes a warning.
fn make_private(dir: &Path) -> Result<()> {
    let chmod = std::fs::set_permissions(dir, std::fs::Permissions::from_mode(PRIVATE_MODE));
    let metadata = std::fs::metadata(dir).map_err(|e| failed(format!("{}: {e}", dir.display())))?;
    if metadata.permissions().mode() & GROUP_AND_OTHER_BITS == 0 {
        return Ok(());
    }

    match chmod {
        Ok(()) => {
            tracing::warn!(
                "the filesystem of {} ignores chmod: other users may be able to read every file of the volume",
                dir.display()
            );
            Ok(())
        }
        Err(error) if may_chmod(dir) => Err(unsupported(dir, "private folders (chmod)", error)),
        Err(error) => Err(failed(format!("cannot make {} private: {error}", dir.display()))),
    }
}

/// Returns whether this process runs as root or as the owner of `dir`.
fn may_chmod(dir: &Path) -> bool {
    let user = rustix::process::geteuid();
    user.is_root() || std::fs::metadata(dir).is_ok_and(|metadata| metadata.uid() == user.as_raw())
}

/// Writes a new `cairn.toml` from the template, with these backends, the default `policy` and the
/// named policies in `definitions`.
pub fn write_settings(
    dir: &Path,
    specs: &[BackendSpec],
    policy: &Policy,
    definitions: &BTreeMap<String, String>,
) -> Result<()> {
    std::fs::write(Config::path(dir), TEMPLATE)?;
    Config::set_policy(dir, policy).map_err(failed)?;
    for (name, text) in definitions {
        Config::set_definition(dir, name, Some(text)).map_err(failed)?;
    }
    Config::set_backends(dir, specs).map_err(failed)
}
