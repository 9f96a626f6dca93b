//! Chooses the volume that `cairn mount` uses.
//!
//! Each mountpoint remembers the volume that was last mounted on it. If the command names no
//! volume, that one wins over the default volume: any other would show the user a folder without
//! their files, and a mirror of the folder would then lose them too.

use std::path::{Path, PathBuf};

use cairnfs_base::runtime::is_closed;
use cairnfs_base::types::Suggestion;
use cairnfs_base::types::error::{Error, Result, not_found, usage};
use cairnfs_volume::identity::Identity;
use cairnfs_volume::mountpoint::memory::{
    remember, remembered, with_same_identity, with_same_owner,
};

use super::options::Options;
use crate::cli::args::mount::Mount;
use crate::cli::client::is_same_directory;
use crate::cli::output::shown;
use crate::cli::volume::setup::volume_dir;

/// The volume that was chosen for a mount.
pub(super) struct Choice {
    pub volume: PathBuf,
}

impl Choice {
    fn new(volume: PathBuf) -> Self {
        Self { volume }
    }

    /// Chooses the volume for `mountpoint`. A volume that the user names is used as it is.
    /// Otherwise the remembered one is used, and the default volume only if there is none.
    pub fn of(request: &Mount, options: &Options, mountpoint: &Path) -> Result<Self> {
        let named_volume = request.volume.as_ref().or(options.volume.as_ref());
        let remembered_volume = remembered(mountpoint);
        if request.remembered {
            if named_volume.is_some() {
                return Err(usage("--remembered and --volume exclude each other"));
            }
            return Ok(Self::new(require_remembered(mountpoint, remembered_volume)?));
        }

        let candidate = volume_dir(named_volume)?;
        if named_volume.is_some() || is_volume_implied(request, options) {
            return Ok(Self::new(candidate));
        }

        // From here on, `candidate` is the default volume.
        let may_create = !request.backends.is_empty() || options.create;
        if let Some(remembered_volume) = remembered_volume {
            return Self::remembered_or_new(mountpoint, candidate, &remembered_volume, may_create);
        }

        // The mountpoint of an adopted folder is closed: only root can list it while unmounted.
        if !may_create && mountpoint.metadata().is_ok_and(|metadata| is_closed(&metadata)) {
            return Err(not_found(format!(
                "{} is closed like the mountpoint of an adopted folder, but remembers no volume",
                shown(mountpoint)
            ))
            .with_hint(
                "name its volume with --volume DIR; to create an empty one, use -o create",
            ));
        }

        Ok(Self::new(candidate))
    }

    /// Chooses the volume that `mountpoint` remembers. If that one is missing, fails unless
    /// `may_create` is set and the default volume can be created in its place.
    fn remembered_or_new(
        mountpoint: &Path,
        default_volume: PathBuf,
        remembered_volume: &Path,
        may_create: bool,
    ) -> Result<Self> {
        if is_same_directory(remembered_volume, &default_volume) {
            return Ok(Self::new(default_volume));
        }
        if Identity::exists(remembered_volume) {
            return Ok(Self::new(with_same_owner(mountpoint, remembered_volume)?));
        }
        if may_create && !Identity::exists(&default_volume) {
            return Ok(Self::new(default_volume));
        }
        Err(missing_volume_error(mountpoint, remembered_volume))
    }

    /// Records the volume as the one that belongs to `mountpoint`. A failure does not stop the
    /// mount, because a service account may have no home directory.
    pub fn remember_at(&self, mountpoint: &Path) {
        if let Err(error) = remember(mountpoint, &self.volume) {
            tracing::debug!(%error, "cannot remember the mountpoint's volume");
        }
    }
}

/// Returns whether `$CAIRN_VOLUME`, a backend to follow or a cluster decides the volume, so that
/// the remembered one is not considered.
fn is_volume_implied(request: &Mount, options: &Options) -> bool {
    let urls = [&request.follow, &request.cluster, &options.follow, &options.cluster];
    std::env::var_os("CAIRN_VOLUME").is_some_and(|dir| !dir.is_empty())
        || urls.iter().any(|url| url.is_some())
}

/// Returns the volume that `mountpoint` remembers. Fails if there is none, or it is missing.
fn require_remembered(mountpoint: &Path, remembered_volume: Option<PathBuf>) -> Result<PathBuf> {
    match remembered_volume {
        Some(remembered_volume) if Identity::exists(&remembered_volume) => {
            with_same_identity(mountpoint, &remembered_volume)
        }
        Some(remembered_volume) => Err(missing_volume_error(mountpoint, &remembered_volume)),
        None => Err(usage(format!("{} remembers no volume", shown(mountpoint)))
            .with_hint("mount it once with --volume DIR")),
    }
}

fn missing_volume_error(mountpoint: &Path, volume: &Path) -> Error {
    not_found(format!(
        "{} is the mountpoint of the volume {}, which is missing",
        shown(mountpoint),
        shown(volume)
    ))
    .with_hint(format!(
        "if its disk is not mounted, mount it; if it is lost, run {}; to mount or create \
         another volume there, name it with --volume DIR",
        Suggestion::cairn("recover --from URL").on(volume)
    ))
}
