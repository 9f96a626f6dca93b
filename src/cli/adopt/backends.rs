//! Examines the backends of an adoption by their URLs, before anything is created.
//!
//! An adoption turns an existing folder into the mount of a new volume. Backends that share a disk,
//! a server or a bucket would be lost together, so they determine how many independent copies the
//! volume's policy can ask for.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cairnfs_backends::BackendSpec;
use cairnfs_base::runtime::{Medium, is_usb_disk};
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_replication::Policy;
use cairnfs_volume::config::LocalRole;
use url::Url;

/// Returns `path`, or its nearest ancestor that exists.
pub(super) fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|path| path.exists()).unwrap_or(path)
}

/// Canonicalizes the part of an absolute path that exists, and appends the rest unchanged. The
/// result does not depend on a symlink inside the folder that is being adopted.
pub(super) fn resolve_existing_part(path: &Path) -> Result<PathBuf> {
    let ancestor = nearest_existing(path);
    let mut canonical = ancestor.canonicalize()?;
    canonical.extend(path.strip_prefix(ancestor).map_err(failed)?);
    Ok(canonical)
}

/// Returns the filesystem that holds `path`, or will hold it.
pub(super) fn device_of(path: &Path) -> Result<u64> {
    let metadata = std::fs::metadata(nearest_existing(path));
    Ok(metadata.map_err(|error| failed(format!("{}: {error}", path.display())))?.dev())
}

/// Returns the disks under the filesystem that holds `path`, or will hold it.
fn disks_at(path: &Path) -> Result<BTreeSet<String>> {
    let device = device_of(path)?;
    let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    Ok(Medium::of(&device, nearest_existing(path))?.disks)
}

/// Returns the value of `key` in the query of the backend's URL.
fn url_setting(spec: &BackendSpec, key: &str) -> Option<String> {
    let url = Url::parse(&spec.url).ok()?;
    url.query_pairs().find(|(name, _)| name == key).map(|(_, value)| value.into_owned())
}

/// Returns a backend's failure domains: the disks, the server or the bucket with which it would be
/// lost. A `domain=` in its URL replaces them. The set is empty for a filesystem in memory.
fn failure_domains(spec: &BackendSpec) -> Result<BTreeSet<String>> {
    if let Some(domain) = url_setting(spec, "domain") {
        return Ok([format!("domain {domain}")].into());
    }
    if let Some(path) = spec.find_data_path().map_err(failed)? {
        return disks_at(&path);
    }
    let url = Url::parse(&spec.url).map_err(usage)?;
    let endpoint = url_setting(spec, "endpoint").unwrap_or_default();
    Ok([format!("{} {endpoint}", url.host_str().unwrap_or(url.scheme()))].into())
}

/// Parses the URLs of the backends that are not `known` yet. Without `id=` in its URL, a backend on
/// a disk is named after that disk if possible: `/mnt/usb/cairn` is called `usb`.
pub(super) fn new_backends(urls: &[String], known: &[BackendSpec]) -> Result<Vec<BackendSpec>> {
    let mut specs = known.to_vec();
    for url in urls {
        let candidate = BackendSpec::parse(url, &[]).map_err(usage)?;
        if specs.iter().any(|other| other.is_same_backend(&candidate)) {
            continue;
        }

        let used_ids: Vec<_> = specs.iter().map(|other| other.id.clone()).collect();
        let spec = BackendSpec::parse(url, &used_ids).map_err(usage)?;
        spec.check_parent().map_err(usage)?;
        let disk_name =
            spec.disk_name().filter(|name| !name.is_local() && !used_ids.contains(name));
        let id = BackendSpec::given_id(url).map_err(usage)?.or(disk_name).unwrap_or(spec.id);
        specs.push(BackendSpec { id, url: spec.url });
    }

    Ok(specs.split_off(known.len()))
}

/// Returns the backend's URL with `id=` appended, so that parsing it again yields the same ID.
pub(super) fn url_with_id(spec: &BackendSpec) -> String {
    let separator = if spec.url.contains('?') { '&' } else { '?' };
    format!("{}{separator}id={}", spec.url, spec.id)
}

/// Counts the writable backends that share no disk, server or bucket with the volume directory or
/// with a backend that was counted before them.
fn count_independent(volume: &Path, backends: &[BackendSpec]) -> Result<u8> {
    let mut used_domains = disks_at(volume)?;
    let mut independent = 0u8;
    for spec in backends.iter().filter(|spec| !spec.is_read_only()) {
        let domains = failure_domains(spec)?;
        if !domains.is_empty() && used_domains.is_disjoint(&domains) {
            independent = independent.saturating_add(1);
            used_domains.extend(domains);
        }
    }
    Ok(independent)
}

/// Returns the default policy, lowered to the number of independent copies that are possible.
pub(super) fn attainable_policy(
    volume: &Path,
    role: LocalRole,
    backends: &[BackendSpec],
) -> Result<Policy> {
    let independent = count_independent(volume, backends)?;
    if independent == 0 {
        return Err(usage(
            "no backend is on another disk or machine than the volume, so nothing would protect the \
             files",
        ).with_hint("name one with --backend URL; if it is a USB disk, check that it is mounted"));
    }

    let default = Policy::default();
    // The local store counts as a copy unless it is only a cache.
    let local_copies = u8::from(role != LocalRole::Cache);
    let target = default.target.min(independent.saturating_add(local_copies));
    Ok(Policy { min: default.min.min(target), target, ..default })
}

/// Adds the settings that suit a new backend, unless its URL has them: `complete=1`, `removable=1`
/// on a USB disk, and a capacity alarm of at least `alarm_bytes`.
pub(super) fn with_defaults(spec: &BackendSpec, alarm_bytes: u64) -> Result<BackendSpec> {
    let mut settings = BTreeMap::new();
    let is_on_usb = match spec.path() {
        Some(path) => disks_at(&path)?.iter().any(|disk| is_usb_disk(disk)),
        None => false,
    };
    if is_on_usb {
        settings.insert("removable".to_owned(), "1".to_owned());
    }

    // `complete=1` gives a backend every file. A removable disk gets them all without that setting.
    let is_removable =
        spec.is_removable() || (is_on_usb && url_setting(spec, "removable").is_none());
    if !is_removable && !spec.is_read_only() {
        settings.insert("complete".to_owned(), "1".to_owned());
    }

    if spec.settings().alarm_bytes < alarm_bytes {
        settings.insert("alarm".to_owned(), alarm_bytes.to_string());
    }

    settings.retain(|key, _| url_setting(spec, key).is_none());
    if settings.is_empty() { Ok(spec.clone()) } else { spec.with(&settings).map_err(usage) }
}
