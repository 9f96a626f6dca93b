//! The warnings of `cairn mount` about a set-up that protects less than it seems to.
//!
//! None of them fails the mount. Those about shared devices and the policy query the daemon once it
//! is serving, and are skipped if it does not respond.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use cairnfs_base::types::{BackendId, Suggestion, counted};
use cairnfs_replication::voting::MIN_VOTERS;
use cairnfs_vfs::fuse::FileOwner;
use cairnfs_volume::config::{FORMER_OWNER_KEY, LocalRole, Settings};
use cairnfs_volume::mountpoint::transition::Transition;
use cairnfs_volume::protocol::operations::status::report::{GetStatus, ListBackends};
use cairnfs_volume::protocol::operations::status::volume::{Location, VolumeStatus};
use cairnfs_volume::protocol::request::{Message, Request, decode};
use cairnfs_volume::protocol::socket::send;
use rustix::fs::Access;
use serde::de::DeserializeOwned;

use crate::cli::client::is_same_directory;
use crate::cli::output::{Output, print_stderr};

/// Warns that the mount will hide the files in `mountpoint`, if it has any.
pub(super) fn warn_if_not_empty(mountpoint: &Path, volume: &Path) {
    // After `cairn leave`, the folder is expected to hold the volume's files, and the volume is
    // read-only. The mount does not show changes that were made to the folder since.
    if let Ok(Some(former_folder)) = Transition::Left.folder(volume)
        && is_same_directory(&former_folder, mountpoint)
    {
        return;
    }

    let mut entries = std::fs::read_dir(mountpoint).into_iter().flatten().flatten();
    if entries.any(|entry| entry.file_name() != "lost+found") {
        print_stderr(format_args!(
            "cairn: warning: {} is not empty; the mount hides its files until it is unmounted \
             (-o nonempty turns this warning off); to protect them, unmount it and run {}",
            mountpoint.display(),
            Suggestion::cairn("adopt").path(mountpoint).on(volume)
        ));
    }
}

/// Describes files that belong to `owner`, and how this user takes them over.
pub(crate) fn foreign_owner_advice(owner: FileOwner, volume: &Path) -> String {
    let set_owner =
        Suggestion::cairn("config set").arg(format!("{FORMER_OWNER_KEY}={owner}")).on(volume);
    format!(
        "the files belong to uid {}, which is not yours; to make them yours from the next mount on, \
         run {set_owner}",
        owner.uid
    )
}

/// Returns the owner of a mount's top directory, if this user is locked out of it.
pub(crate) fn foreign_owner(mountpoint: &Path) -> Option<FileOwner> {
    if rustix::process::geteuid().is_root() {
        return None;
    }
    let metadata = mountpoint.metadata().ok()?;
    let owner = FileOwner { uid: metadata.uid(), gid: metadata.gid() };
    let is_locked_out = rustix::fs::access(mountpoint, Access::READ_OK | Access::WRITE_OK).is_err();
    (owner.is_foreign() && is_locked_out).then_some(owner)
}

pub(super) fn warn_of_foreign_owner(mountpoint: &Path, volume: &Path, output: &Output) {
    if let Some(owner) = foreign_owner(mountpoint) {
        output.note(&format!("warning: {}", foreign_owner_advice(owner, volume)));
    }
}

/// Sends `request` to the volume's daemon. Returns `None` on any failure: the mount has succeeded,
/// so a daemon that does not respond only costs a warning.
fn query_daemon<T: DeserializeOwned>(dir: &Path, request: &impl Request) -> Option<T> {
    let message = Message::new(request).ok()?;
    let response = send(dir, &message, &mut |_| {}, &mut |_| true)?;
    decode(response.ok()?).ok()
}

/// Returns whether the volume's local store is a cache, which does not count as a copy.
fn is_local_store_a_cache(dir: &Path) -> bool {
    Settings::load(dir).is_ok_and(|settings| settings.config.store.role == LocalRole::Cache)
}

/// Warns about backends that share a failure domain, such as a disk, and so can fail together. The
/// daemon itself warns about those on the volume's disk.
pub(super) fn warn_of_shared_devices(dir: &Path) {
    let Some(mut locations) = query_daemon::<Vec<Location>>(dir, &ListBackends {}) else { return };
    if is_local_store_a_cache(dir) {
        locations.retain(|location| location.id != BackendId::local().as_str());
    }

    for (index, location) in locations.iter().enumerate() {
        let Some(domain) = &location.domain else { continue };
        let Some(earlier) = locations[..index].iter().find(|other| other.domain == location.domain)
        else {
            continue;
        };
        let is_device = domain.starts_with("device:");
        if is_device && earlier.id == BackendId::local().as_str() {
            continue;
        }

        let (relation, alternative) = if is_device {
            ("on the same device", "on another disk")
        } else {
            ("in the same failure domain", "elsewhere")
        };
        print_stderr(format_args!(
            "cairn: warning: backend \"{}\" is {relation} as \"{}\", so their copies count as one; \
             add a backend {alternative} with `cairn backend add URL`",
            location.id, earlier.id
        ));
    }
}

/// Warns if the volume has backends, but too few for its policy.
pub(super) fn warn_of_unmet_policy(dir: &Path, output: &Output) {
    let Some(status) = query_daemon::<VolumeStatus>(dir, &GetStatus {}) else { return };
    let local_copies = u64::from(!is_local_store_a_cache(dir));
    let possible_copies = status.places;
    if possible_copies < status.wanted_places && possible_copies > local_copies {
        let policy = format!("min={},target={possible_copies}", possible_copies.min(2));
        output.note(&format!(
            "the policy asks for {} copies, and the backends allow {}; add one with {}, or accept \
             that with {}",
            status.wanted_places,
            counted(possible_copies, "copy", "copies"),
            Suggestion::cairn("backend add URL").on(dir),
            Suggestion::cairn("policy set").arg(policy).on(dir)
        ));
    }
}

/// Warns if too few nodes of a cluster keep their own copy of the volume for a failover.
pub(super) fn warn_of_too_few_stores(dir: &Path, output: &Output) {
    let Ok(settings) = Settings::load(dir) else { return };
    let stores = settings.backends.iter().filter(|spec| spec.is_storage_node()).count();
    if stores < MIN_VOTERS {
        output.note(&format!(
            "a failover needs {MIN_VOTERS} stores; mount {} with --store",
            counted((MIN_VOTERS - stores) as u64, "more machine", "more machines")
        ));
    }
}
