//! Chooses the volume that `cairn mount` uses.
//!
//! Each mountpoint remembers the volume that was last mounted on it. If the command names no
//! volume, that one competes with the default volume, and the wrong choice would show the user an
//! empty folder. That matters most for an *adopted* folder, whose files `cairn adopt` has moved
//! into a volume.

use std::path::{Path, PathBuf};

use super::options::Options;
use crate::cli::args::mount::Mount;
use crate::cli::client::is_same_directory;
use crate::cli::output::{print_stderr, shown};
use crate::cli::volume::setup::volume_dir;
use crate::runtime::is_closed;
use crate::types::Suggestion;
use crate::types::error::{Error, Result, not_found, usage};
use crate::volume::identity::Identity;
use crate::volume::mountpoint::adopted::{AdoptedFolder, was_adopted};
use crate::volume::mountpoint::memory::{
    remember, remembered, with_same_identity, with_same_owner,
};
use crate::volume::mountpoint::transition::Transition;

/// The volume that was chosen for a mount.
pub(super) struct Choice {
    pub volume: PathBuf,
    /// The mountpoint belongs to another volume, and the user has not asked for this one by name.
    is_guest: bool,
}

impl Choice {
    fn new(volume: PathBuf) -> Self {
        Self { volume, is_guest: false }
    }

    /// Chooses the volume for `mountpoint`. A volume that the user names is used as it is.
    /// Otherwise the remembered one is used with `--remembered`, if the mountpoint was adopted into
    /// it, or if there is no default volume.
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
            return Self::default_or_remembered(
                mountpoint,
                candidate,
                &remembered_volume,
                may_create,
            );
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

    /// Chooses between the default volume and the one that `mountpoint` remembers. If neither can
    /// be used, it fails unless `may_create` is set, and then chooses the default one.
    fn default_or_remembered(
        mountpoint: &Path,
        default_volume: PathBuf,
        remembered_volume: &Path,
        may_create: bool,
    ) -> Result<Self> {
        if is_same_directory(remembered_volume, &default_volume) {
            return Ok(Self::new(default_volume));
        }

        // Any other volume would make an adopted folder look empty.
        let is_adopted = is_adopted_into(remembered_volume, mountpoint);
        let can_use_default = Identity::exists(&default_volume) && !is_adopted;
        match (can_use_default, Identity::exists(remembered_volume)) {
            (true, true) => {
                print_stderr(format_args!(
                    "cairn: warning: mounting the default volume, but {} was last the mountpoint of \
                     {}; for those files, unmount it and run {}",
                    shown(mountpoint),
                    shown(remembered_volume),
                    Suggestion::cairn("mount").path(mountpoint).on(remembered_volume)
                ));
                Ok(Self { volume: default_volume, is_guest: true })
            }
            (false, true) => Ok(Self::new(with_same_owner(mountpoint, remembered_volume)?)),
            (false, false) if !may_create => {
                Err(missing_volume_error(mountpoint, remembered_volume))
            }
            (_, false) => Ok(Self::new(default_volume)),
        }
    }

    /// Records the volume as the one that belongs to `mountpoint`, unless it is only a guest there.
    /// A failure does not stop the mount, because a service account may have no home directory.
    pub fn remember_at(&self, mountpoint: &Path) {
        if !self.is_guest
            && let Err(error) = remember(mountpoint, &self.volume)
        {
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

/// Returns whether `volume` has adopted `mountpoint`, or has an unfinished adoption.
fn is_adopted_into(volume: &Path, mountpoint: &Path) -> bool {
    AdoptedFolder::of_volume(volume).is_some_and(|folder| folder.is_at(mountpoint))
        || was_adopted(volume, mountpoint)
        || Transition::Adopting.folder(volume).is_ok_and(|folder| folder.is_some())
}

fn missing_volume_error(mountpoint: &Path, volume: &Path) -> Error {
    not_found(format!(
        "{} is the mountpoint of the volume {}, which is missing",
        shown(mountpoint),
        shown(volume)
    ))
    .with_hint(format!(
        "if its disk is not mounted, mount it; if it is lost, run {}; to create an empty volume, \
         use -o create",
        Suggestion::cairn("recover --from URL").on(volume)
    ))
}
