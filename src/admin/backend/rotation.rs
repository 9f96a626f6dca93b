//! Supports disks that are used in rotation, and are mounted at the same path one after another.
//!
//! Each disk is a backend of its own, and is recognized by the marker file on it. Before a new disk
//! gets its marker, the earlier backends at that path are pinned: their URLs get the id of their
//! own marker, so that none of them ever opens the new disk.

use std::path::Path;

use cairnfs_backends::open::open_plain;
use cairnfs_backends::{
    BackendSpec, Condition, check_new_backend, disk_id, marker_at, mount_point_of, pinned_disk,
};
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::{BackendId, printable};
use cairnfs_volume::Volume;
use cairnfs_volume::config::Config;
use url::Url;

/// A disk that has been initialized, and can now be added as a backend.
pub(super) struct NewDisk {
    /// The URL to add, which inherits the settings that the user has not given.
    pub url: String,
    /// The backend whose settings it inherits.
    pub template: BackendSpec,
}

/// Initializes the disk at `url` if it is a new disk at the path of an existing backend. `replaced`
/// is the backend that it will replace, if any.
///
/// Returns `None`, and changes nothing, if the URL is not such a disk or the volume refuses writes.
/// The caller then treats the URL like any other.
pub(super) fn prepare_new_disk(
    volume: &Volume,
    url: &str,
    replaced: Option<&BackendId>,
) -> Result<Option<NewDisk>> {
    let requested = BackendSpec::parse(url, &[]).map_err(usage)?;
    let Some(path) = requested.path() else { return Ok(None) };
    if requested.options().as_is {
        return Ok(None);
    }

    let _membership_lock = volume.registry.arrange();
    let mut specs = volume.registry.specs();
    let markers = volume.registry.markers();
    // Pin the backends that use this path. So far, that changes only the local list `specs`.
    let mut earlier = Vec::new();
    for spec in specs.iter_mut().filter(|spec| spec.is_same_backend(&requested)) {
        if pinned_disk(&spec.url).is_none() {
            let Some(marker) = markers.get(&spec.id) else { return Ok(None) };
            *spec = spec.pinned(*marker);
        }
        earlier.push(spec.clone());
    }

    let template = earlier.iter().find(|spec| Some(&spec.id) == replaced).or(earlier.first());
    let Some(template) = template else { return Ok(None) };
    if !is_new_disk(&path, &earlier)? || volume.registry.write_refusal().is_some() {
        return Ok(None);
    }

    require_mounted_disk(&path, &volume.dir, &template.id)?;
    // Reject an id that is already in use, before anything is changed.
    let taken: Vec<_> = specs.iter().map(|spec| spec.id.clone()).collect();
    BackendSpec::parse(url, &taken).map_err(usage)?;
    let new = inherit_settings(&requested, template, replaced)?;
    check_new_backend(&new, &specs)?;

    // Store the pinned URLs, and mark those backends as unplugged, before the new disk gets a
    // marker.
    Config::set_backends(&volume.dir, &specs).map_err(failed)?;
    for spec in &earlier {
        let unplugged = Condition::Unplugged.error("another disk is at its path");
        volume.registry.change(spec.clone(), Err(unplugged));
    }

    Ok(Some(NewDisk { url: initialize(&new, url)?, template: template.clone() }))
}

/// Returns the specification of a new disk, with the settings of `template` that `requested` does
/// not give. Only the successor of `template` inherits its failure domain, and no successor inherits
/// `encrypt=0`.
fn inherit_settings(
    requested: &BackendSpec,
    template: &BackendSpec,
    replaced: Option<&BackendId>,
) -> Result<BackendSpec> {
    let mut inherited = template.unpinned().without("read_only");
    if replaced != Some(&template.id) {
        inherited = inherited.without("domain");
    }
    if replaced.is_some() && !template.is_encrypted() {
        inherited = inherited.without("encrypt");
    }

    let new = inherited.moved_to(&requested.unpinned());
    if template.is_encrypted() && !new.mentions_encryption() {
        return Err(usage(format!(
            "backend \"{}\" is encrypted, and these settings rule that out",
            template.id
        )));
    }
    new.check_parent().map_err(usage)?;
    Ok(new)
}

/// Returns whether the disk at `path` is none of the `earlier` backends of that path.
fn is_new_disk(path: &Path, earlier: &[BackendSpec]) -> Result<bool> {
    Ok(match marker_at(path).map_err(failed)? {
        Some(found) => earlier.iter().all(|spec| pinned_disk(&spec.url) != Some(disk_id(found))),
        // A disk with blocks but no marker is an earlier one that has lost its marker.
        None => !path.join("blocks").exists(),
    })
}

/// Gives a new disk its marker. Returns a URL that is tied to that marker, and has the `id=` of
/// `requested_url` if it has one.
fn initialize(spec: &BackendSpec, requested_url: &str) -> Result<String> {
    let may_create = true;
    let marker = open_plain(spec, may_create).map_err(failed)?.backend.id();
    let marker = marker.ok_or_else(|| failed("the new backend has no marker"))?;

    let mut pinned = Url::parse(&spec.pinned(marker).url).map_err(failed)?;
    if let Some(id) = BackendSpec::given_id(requested_url).map_err(usage)? {
        pinned.query_pairs_mut().append_pair("id", id.as_str());
    }
    Ok(pinned.into())
}

/// Fails if `path` is on a filesystem that is mounted above the volume's directory `volume_dir`. No
/// disk is mounted at `path` then, and the empty mountpoint would look like a blank disk.
fn require_mounted_disk(path: &Path, volume_dir: &Path, existing: &BackendId) -> Result<()> {
    let mount_point = mount_point_of(path)?;
    if !volume_dir.canonicalize()?.starts_with(mount_point) {
        return Ok(());
    }
    let display_path = printable(&path.to_string_lossy());
    let problem = format!(
        "{display_path} is already a backend of this volume, as \"{existing}\", and no disk is mounted there"
    );
    Err(usage(problem).with_hint("mount that disk or a new one, or choose another directory"))
}
