//! `cairn backend eject`, for all of the user's mounted folders that have a backend on the disk.
//!
//! Ejecting a backend brings it up to date and closes it. `--undo` puts it back into use.
//!
//! A disk can be unmounted only when no volume has it open. The named backend is ejected first, and
//! then every backend of another mounted folder that lies on the same filesystem. A failure in one
//! of those folders does not stop the others.

use std::path::{Path, PathBuf};

use cairnfs_backends::BackendSpec;
use cairnfs_base::runtime::Mount;
use cairnfs_base::types::error::{ErrorCode, Result, usage};
use cairnfs_base::types::{Suggestion, printable};
use cairnfs_replication::BackendState;
use cairnfs_volume::config::Settings;
use cairnfs_volume::protocol::operations::backend::membership::{EjectBackend, EjectedBackend};
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use serde::Serialize;

use crate::cli::client::{Target, is_same_directory};
use crate::cli::folders::{Folder, own_folders};
use crate::cli::output::{Output, shown};

/// The output of `cairn backend eject`.
#[derive(Serialize)]
struct EjectOutput {
    /// The backend that the user named.
    #[serde(flatten)]
    named: EjectedBackend,
    /// The backends of other folders on the same disk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    others: Vec<OtherBackend>,
}

#[derive(Serialize)]
struct OtherBackend {
    folder: String,
    #[serde(flatten)]
    backend: EjectedBackend,
}

/// Returns the filesystem of an existing path.
fn filesystem_of(path: &Path) -> Option<String> {
    let path = path.canonicalize().ok()?;
    let mounts = Mount::all().ok()?;
    Some(Mount::containing(&path, &mounts)?.device.clone())
}

fn backends_of(target: &Target) -> Result<Vec<BackendSpec>> {
    Ok(Settings::load(target.volume()).map_err(usage)?.config.backends)
}

/// Returns the filesystem of a backend, unless it also holds the volume and so cannot be removed.
fn disk_of(spec: &BackendSpec, target: &Target) -> Option<String> {
    let disk = filesystem_of(&spec.path()?)?;
    let holds_volume = filesystem_of(target.volume()).as_ref() == Some(&disk);
    if holds_volume { None } else { Some(disk) }
}

fn mounted_folders() -> impl Iterator<Item = Folder> {
    own_folders().into_iter().filter(|folder| folder.is_mounted)
}

/// Returns whether `name` is the backend's ID, the name of its disk, or a path above it.
fn matches_name(spec: &BackendSpec, name: &str) -> bool {
    spec.id.as_str() == name || spec.is_on_disk(name)
}

/// Returns a mounted volume with a backend that matches `name`, preferring one whose backend is on
/// a separate disk that is present. Fails if `name` matches backends on several such disks.
fn find_volume_with_backend(name: &str) -> Result<Option<Target>> {
    struct Candidate {
        target: Target,
        /// The removable filesystem of its backend, if it has one.
        disk: Option<String>,
    }

    let mut candidate: Option<Candidate> = None;
    for Folder { target, .. } in mounted_folders() {
        let backends = backends_of(&target)?;
        let Some(spec) = backends.iter().find(|spec| matches_name(spec, name)) else { continue };

        let disk = disk_of(spec, &target);
        match &candidate {
            Some(Candidate { disk: Some(other), .. })
                if disk.as_ref().is_some_and(|disk| disk != other) =>
            {
                return Err(usage(format!("{} stands for several disks", printable(name)))
                    .with_hint("name the path at which the disk is mounted"));
            }
            Some(Candidate { disk: Some(_), .. }) => {}
            _ => candidate = Some(Candidate { target, disk }),
        }
    }

    Ok(candidate.map(|candidate| candidate.target))
}

/// Ejects the backends that `folder` has on `disk`, or with `--undo` puts them back into use.
fn eject_from(
    folder: &Folder,
    disk: &str,
    request: &EjectBackend,
    json: bool,
) -> Result<Vec<EjectedBackend>> {
    let mut backends = backends_of(&folder.target)?;
    backends.retain(|spec| disk_of(spec, &folder.target).as_deref() == Some(disk));
    if backends.is_empty() {
        return Ok(Vec::new());
    }

    let output = &Output::new(json);
    let locations = folder.target.call(&ListBackends {}, output)?;
    let mut ejected = Vec::new();
    for spec in backends {
        let id = spec.id.to_string();
        // Only a backend that is up is ejected, and only one that is down is put back into use. A
        // backend that is down is ejected already, or is on another disk that is mounted at the
        // same path at other times.
        let is_down = locations
            .iter()
            .any(|location| location.id == id && location.state == BackendState::Down);
        if is_down != request.undo {
            continue;
        }

        match folder.target.call(&EjectBackend { id, ..*request }, output) {
            Ok(backend) => ejected.push(backend),
            // With `--undo`, a backend that stays unreachable is taken to be on such another disk.
            Err(error) if is_down && error.code == ErrorCode::Degraded => {}
            Err(error) => return Err(output.failure(&error)),
        }
    }

    Ok(ejected)
}

fn warn_unless_removable(backend: &EjectedBackend, target: &Target, output: &Output) {
    if backend.ejected && !backend.removable {
        let command = Suggestion::cairn("backend set")
            .arg(&backend.id)
            .words("removable=1")
            .on(target.volume());
        output.note(&format!("its absence counts as an outage, unless you run {command}"));
    }
}

/// Returns the volume from which to eject the backend `name`. Without `--volume`, that is the
/// default volume if it has such a backend, and otherwise a mounted folder that does.
fn select_volume(volume: Option<PathBuf>, name: &str) -> Result<Target> {
    if volume.is_some() {
        return Target::of_volume(volume);
    }

    match Target::of_volume(None) {
        Ok(default) if backends_of(&default)?.iter().any(|spec| matches_name(spec, name)) => {
            Ok(default)
        }
        Ok(default) => Ok(find_volume_with_backend(name)?.unwrap_or(default)),
        Err(error) if error.code == ErrorCode::NotFound => {
            find_volume_with_backend(name)?.ok_or(error)
        }
        Err(error) => Err(error),
    }
}

/// Runs `cairn backend eject`. Without `--volume`, any mounted folder may have the backend.
pub(super) fn eject(
    mut request: EjectBackend,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    // A path is made absolute here, because the daemon has another working directory.
    if request.id.contains('/') {
        request.id = std::path::absolute(&request.id)?.display().to_string();
    }
    let target = select_volume(volume, &request.id)?;

    let named = target.call(&request, output)?;
    warn_unless_removable(&named, &target, output);
    let spec = backends_of(&target)?.into_iter().find(|spec| spec.id == named.id);
    let disk = spec.and_then(|spec| disk_of(&spec, &target));

    let mut others = Vec::new();
    let mut first_failure = None;
    let is_other = |folder: &Folder| !is_same_directory(folder.target.volume(), target.volume());
    for folder in mounted_folders().filter(is_other) {
        let Some(disk) = &disk else { break };
        match eject_from(&folder, disk, &request, output.is_json()) {
            Ok(backends) => {
                for backend in backends {
                    warn_unless_removable(&backend, &folder.target, output);
                    others.push(OtherBackend { folder: shown(&folder.path), backend });
                }
            }
            Err(error) => {
                let context = format!("{} uses the disk too", shown(&folder.path));
                first_failure.get_or_insert(error.after(&context));
            }
        }
    }

    let ejected = EjectOutput { named, others };
    output.lines(&ejected, &describe(&ejected, &target, first_failure.is_none()));
    first_failure.map_or(Ok(()), Err)
}

/// Returns one line for each backend. `is_disk_free` means that no other folder failed to eject it.
fn describe(ejected: &EjectOutput, target: &Target, is_disk_free: bool) -> Vec<String> {
    let EjectOutput { named, others } = ejected;
    if others.is_empty() {
        return vec![named.sentence(is_disk_free)];
    }

    // The disk is mentioned once, after all folders.
    let mentions_disk = false;
    let folder = target.mountpoint().unwrap_or(target.volume().into());
    let mut lines = vec![format!("{}: {}", shown(&folder), named.sentence(mentions_disk))];
    for other in others {
        lines.push(format!("{}: {}", other.folder, other.backend.sentence(mentions_disk)));
    }
    if named.ejected && is_disk_free {
        lines.push("The disk can be unmounted.".to_owned());
    }
    lines
}
