//! Mounts a folder through its systemd unit, and notifies the desktop if that unit cannot mount.
//!
//! systemd restarts a daemon that dies, so `cairn mount` prefers an enabled unit to starting the
//! daemon itself. The unit sees neither the command's options nor the shell's environment, so it is
//! used only if they would make no difference.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_backends::BackendSpec;
use cairnfs_base::runtime::desktop;
use cairnfs_base::types::error::{Error, Result, failed, usage};
use cairnfs_base::types::{Suggestion, printable};
use cairnfs_replication::BackendState;
use cairnfs_volume::config::Settings;
use cairnfs_volume::identity::Lock;
use cairnfs_volume::mountpoint::memory::remembered;
use cairnfs_volume::protocol::operations::status::report::ListBackends;

use super::unit::{Unit, has_systemd};
use crate::cli::args::mount::Mount;
use crate::cli::client::{Target, is_same_directory, mounts};
use crate::cli::output::Output;

/// For each URL scheme, the start of the variables in which its client looks for credentials.
const CREDENTIAL_VARIABLES: [(&str, &str); 5] = [
    ("s3:", "AWS_"),
    ("azblob:", "AZURE_"),
    ("gcs:", "GOOGLE_"),
    ("sftp:", "SSH_AUTH_SOCK"),
    ("rclone:", "RCLONE_"),
];
/// Variables of Cairn that mean nothing to a daemon.
const CLIENT_VARIABLES: [&str; 2] = ["CAIRN_VOLUME", "CAIRN_PASSPHRASE"];
/// A failure within this time of the previous one causes no further notification.
const NOTIFICATION_QUIET_PERIOD: Duration = Duration::from_mins(15);
/// Number of hex digits of the mountpoint's hash in the name of its failure marker file.
const MARKER_HASH_DIGITS: usize = 32;

fn variable_names() -> impl Iterator<Item = String> {
    std::env::vars_os().filter_map(|(name, _)| name.into_string().ok())
}

/// Returns whether the unit's daemon would be the one that the request asks for.
fn has_default_options(request: &Mount) -> bool {
    let affects_daemon =
        |name: String| name.starts_with("CAIRN_") && !CLIENT_VARIABLES.contains(&&*name);
    request.options.is_empty()
        && !request.read_only
        && !request.take_over
        && request.http.http.is_none()
        && request.follow.is_none()
        && request.cluster.is_none()
        && !request.no_cluster
        && request.role.is_none()
        && request.store.is_none()
        && !variable_names().any(affects_daemon)
}

/// Returns whether a backend's credentials may depend on this shell's environment: its URL names a
/// source other than a file, or it names none and a variable for its scheme is set.
fn may_use_shell_credentials(spec: &BackendSpec) -> bool {
    let sources = spec.local_sources();
    if !sources.is_empty() {
        return sources.iter().any(|source| !source.contains("=file:"));
    }
    let mut matching_schemes =
        CREDENTIAL_VARIABLES.iter().filter(|(scheme, _)| spec.url.starts_with(scheme));
    matching_schemes.any(|(_, prefix)| variable_names().any(|name| name.starts_with(prefix)))
}

/// Fails if the unit's mount is not visible to this process, or cannot reach a backend whose
/// credentials may be in this shell's environment.
fn check_mount(volume: &Path, output: &Output) -> Result<()> {
    let target = Target::of_volume(Some(volume.to_owned()))?;
    if target.mountpoint().is_none() {
        return Err(failed("its mount is not visible here"));
    }

    let locations = target.call(&ListBackends {}, output)?;
    let specs = Settings::load(volume).map_err(usage)?.config.backends;
    for spec in specs.iter().filter(|spec| may_use_shell_credentials(spec)) {
        let location = locations.iter().find(|location| location.id == spec.id.as_str());
        if location.is_some_and(|location| location.state == BackendState::Down) {
            let set_auth = Suggestion::cairn("backend set").arg(&spec.id).words("auth=file:FILE");
            return Err(failed(format!(
                "it cannot reach backend \"{}\", and does not see this shell's environment; if the \
                 credentials are there, put them in a file and run {}",
                spec.id,
                set_auth.on(volume)
            )));
        }
    }

    Ok(())
}

/// Mounts the volume through the mountpoint's unit, if that is enabled, so that a daemon that dies
/// is restarted. Returns `false` if the caller must start the daemon.
pub(super) fn mount_through_unit(request: &Mount, volume: &Path, output: &Output) -> bool {
    let Ok(mountpoint) = request.mountpoint.canonicalize() else { return false };
    let Some(unit) = Unit::of(&mountpoint).ok().filter(Unit::is_enabled) else { return false };
    let is_remembered_volume =
        remembered(&mountpoint).is_some_and(|last| is_same_directory(&last, volume));
    if !has_systemd() || !is_remembered_volume || !has_default_options(request) {
        return false;
    }

    let error = match unit.start() {
        Ok(()) => {
            let Err(error) = check_mount(volume, output) else { return true };
            unit.stop();
            error
        }
        Err(error) => failed(error),
    };
    output.note(&format!(
        "warning: mounting without {}, so nothing restarts the daemon: {error}",
        unit.name
    ));
    false
}

/// Shows the failure of a unit's mount on the desktop, once however often the unit is restarted.
pub(super) fn report_failure(mountpoint: &Path, failure: &Error) {
    let is_served =
        mounts().iter().any(|mount| mount.mountpoint == mountpoint && Lock::is_held(&mount.volume));
    let Some(directory) = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from) else { return };
    if is_served || !desktop::has_session_bus() {
        return;
    }

    // The modification time of a marker file records when this mountpoint last failed.
    let digest = blake3::hash(mountpoint.as_os_str().as_bytes());
    let marker = directory.join(format!("cairn-{}.failed", &digest.to_hex()[..MARKER_HASH_DIGITS]));
    let age = marker.metadata().and_then(|metadata| metadata.modified()).map(|time| time.elapsed());
    let was_reported = matches!(age, Ok(Ok(age)) if age < NOTIFICATION_QUIET_PERIOD);

    let name = printable(&mountpoint.file_name().unwrap_or_default().to_string_lossy());
    let summary = format!("{name} is not mounted");
    let notified =
        if was_reported { Ok(()) } else { desktop::notify(&summary, &failure.to_string()) };
    if let Err(error) = notified.and_then(|()| File::create(marker)) {
        tracing::info!(%error, "cannot show the failure on the desktop");
    }
}
