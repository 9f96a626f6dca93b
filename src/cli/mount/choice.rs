//! Chooses the volume that `cairn mount` uses.
//!
//! Each mountpoint remembers the volume that was last mounted on it. If the command names no
//! volume, that one competes with the default volume, and the wrong choice would show the user an
//! empty folder.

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
    /// Chooses the volume for `mountpoint`. A volume that the user names is used as it is.
    /// Otherwise the remembered one is used with `--remembered`, if the mountpoint was adopted into
    /// it, or if there is no default volume.
    pub fn of(request: &Mount, options: &Options, mountpoint: &Path) -> Result<Self> {
        let chosen = |volume| Ok(Self { volume, is_guest: false });
        let named = request.volume.as_ref().or(options.volume.as_ref());
        let last = remembered(mountpoint);
        if request.remembered {
            if named.is_some() {
                return Err(usage("--remembered and --volume exclude each other"));
            }
            return chosen(require_remembered(mountpoint, last)?);
        }

        let candidate = volume_dir(named)?;
        let is_named = named.is_some()
            || std::env::var_os("CAIRN_VOLUME").is_some_and(|dir| !dir.is_empty())
            || [&request.follow, &request.cluster, &options.follow, &options.cluster]
                .iter()
                .any(|url| url.is_some());
        let falls_to_default = !is_named && request.backends.is_empty() && !options.create;
        if falls_to_default
            && last.is_none()
            && mountpoint.metadata().is_ok_and(|metadata| is_closed(&metadata))
        {
            return Err(not_found(format!(
                "{} is closed like the mountpoint of an adopted folder, but remembers no volume",
                shown(mountpoint)
            ))
            .with_hint(
                "name its volume with --volume DIR; to create an empty one, use -o create",
            ));
        }

        let Some(last) = last.filter(|last| !is_named && !is_same_directory(last, &candidate))
        else {
            return chosen(candidate);
        };

        // Any other volume would make an adopted folder look empty.
        let is_adopted = is_adopted_into(&last, mountpoint);
        match (Identity::exists(&candidate) && !is_adopted, Identity::exists(&last)) {
            (true, true) => {
                print_stderr(format_args!(
                    "cairn: warning: mounting the default volume, but {} was last the mountpoint of \
                     {}; for those files, unmount it and run {}",
                    shown(mountpoint),
                    shown(&last),
                    Suggestion::cairn("mount").path(mountpoint).on(&last)
                ));
                Ok(Self { volume: candidate, is_guest: true })
            }
            (false, true) => chosen(with_same_owner(mountpoint, &last)?),
            (false, false) if request.backends.is_empty() && !options.create => {
                Err(missing(mountpoint, &last))
            }
            (_, false) => chosen(candidate),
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

/// Returns the volume `last` that `mountpoint` remembers. Fails if there is none, or it is missing.
fn require_remembered(mountpoint: &Path, last: Option<PathBuf>) -> Result<PathBuf> {
    match last {
        Some(last) if Identity::exists(&last) => with_same_identity(mountpoint, &last),
        Some(last) => Err(missing(mountpoint, &last)),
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

fn missing(mountpoint: &Path, volume: &Path) -> Error {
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
