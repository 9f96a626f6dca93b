//! Creates the folder, identity and configuration of a new volume.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use super::backend::aliases;
use super::backend::connect::{PACK_INDEX_DIR, open_backend, parse_backends};
use super::folder_check::{SCRATCH_PREFIX, check_folder, unsupported};
use super::handle::Volume;
use super::identity::Identity;
use super::options::{CreateOptions, check_local};
use super::owner::own_new_volume;
use crate::backends::{Backend, BackendSpec};
use crate::config::{Config, LocalRole, TEMPLATE};
use crate::replication::Policy;
use crate::runtime::{Bridge, Clock, SystemClock, failpoint};
use crate::types::VolumeId;
use crate::types::error::{Failure, Result, failed, usage};

/// The entries that an interrupted creation may have left.
const LEFTOVERS: [&str; 8] = [
    "lock",
    "cairn.toml",
    "cairn.tmp",
    "volume.tmp",
    "daemon.log",
    "keys",
    PACK_INDEX_DIR,
    "lost+found",
];

impl Volume {
    /// Creates a volume: its folder, identity and settings. Initializes its backends.
    ///
    /// # Errors
    /// `Usage` for a non-empty folder, an invalid URL, or a backend that overlaps the folder.
    pub fn create(dir: &Path, options: &CreateOptions) -> Result<Identity, Failure> {
        let dir = &own_new_volume(dir)?;
        prepare_folder(dir)?;
        let specs = parse_backends(&options.backends, &[])?;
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

/// Initializes the backends of the new volume in `dir`. Returns them without their aliases.
fn initialize_backends(dir: &Path, specs: Vec<BackendSpec>) -> Result<Vec<BackendSpec>> {
    let bridge = Bridge::start(1).map_err(failed)?;
    let mut distinct: Vec<(BackendSpec, Arc<dyn Backend>)> = Vec::new();
    for spec in specs {
        let backend = open_backend(&spec, dir, None, true)?;
        let backend = backend.map_err(|e| failed(format!("backend {}: {e}", spec.id)))?;
        let is_alias = |(known, opened): &(BackendSpec, Arc<dyn Backend>)| {
            aliases::is_alias((known, opened), (&spec, &backend), &bridge) != Some(false)
        };
        match distinct.iter().find(|known| is_alias(known)) {
            Some((known, _)) => {
                tracing::warn!("{} is the same backend as {}", spec.url, known.url);
            }
            None => distinct.push((spec.pinned_if_removable(backend.id()), backend)),
        }
    }

    Ok(distinct.into_iter().map(|(spec, _)| spec).collect())
}

/// Creates the folder of a new volume, or checks that it is empty.
pub(crate) fn prepare_folder(dir: &Path) -> Result<()> {
    if Identity::exists(dir) {
        return Err(usage(format!("{} is already a cairn volume", dir.display())));
    }

    let io = |e| failed(format!("{}: {e}", dir.display()));
    std::fs::create_dir_all(dir).map_err(io)?;
    let occupied = std::fs::read_dir(dir).map_err(failed)?.filter_map(Result::ok).any(|entry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        !LEFTOVERS.contains(&name.as_str()) && !name.starts_with(SCRATCH_PREFIX)
    });
    if occupied {
        return Err(usage(format!(
            "{} is not empty; choose an empty or new folder",
            dir.display()
        )));
    }

    // The folder holds all file data, regardless of the permissions inside the mount.
    let restricted = std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700));
    let mode = std::fs::metadata(dir).map_err(io)?.permissions().mode();
    // The lowest six bits are the permissions of the group and of others.
    let is_private = mode.trailing_zeros() >= 6;
    match restricted {
        _ if is_private => {}
        Ok(()) => tracing::warn!(
            "the filesystem of {} ignores chmod: other users may be able to read every file of the volume",
            dir.display()
        ),
        Err(error) if owns(dir) => return Err(unsupported(dir, "private folders (chmod)", error)),
        Err(error) => {
            return Err(failed(format!("cannot make {} private: {error}", dir.display())));
        }
    }

    // Only warn: offline commands may still work on this filesystem.
    if let Err(failure) = check_folder(dir) {
        tracing::warn!("this volume will not mount: {failure}");
    }
    Ok(())
}

fn owns(dir: &Path) -> bool {
    let user = rustix::process::geteuid();
    user.is_root() || std::fs::metadata(dir).is_ok_and(|metadata| metadata.uid() == user.as_raw())
}

pub(crate) fn write_settings(
    dir: &Path,
    specs: &[BackendSpec],
    policy: &Policy,
    definitions: &BTreeMap<String, String>,
) -> Result<()> {
    std::fs::write(Config::path(dir), TEMPLATE).map_err(failed)?;
    Config::set_policy(dir, policy).map_err(failed)?;
    for (name, text) in definitions {
        Config::set_definition(dir, name, Some(text)).map_err(failed)?;
    }
    Config::set_backends(dir, specs).map_err(failed)
}
