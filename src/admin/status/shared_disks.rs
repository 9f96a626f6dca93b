//! Finds files whose copies count as separate, but are on one physical disk or only in memory.
//!
//! Copies count as separate if their locations are in different failure domains. Two domains can
//! still share a disk. That happens on a volume with too few disks; see
//! [`cairnfs_volume::backend::disks`].

use std::collections::{BTreeMap, BTreeSet};

use cairnfs_base::runtime::Medium;
use cairnfs_base::types::{BackendId, Suggestion};
use cairnfs_metadata::Holders;
use cairnfs_replication::machine::Locations;
use cairnfs_volume::Volume;
use cairnfs_volume::backend::disks::medium_of;

/// The files with too few independent copies, and one of the causes as a sentence.
pub(super) struct SharedDisks {
    pub files: u64,
    pub cause: String,
    /// A backend that the cause names.
    pub backend: BackendId,
}

/// A location's failure domain, and the disks that it depends on. A backend in memory has none.
struct Storage<'p> {
    domain: &'p str,
    disks: BTreeSet<String>,
    /// The type of its filesystem, if that hides the disks.
    opaque_filesystem: Option<String>,
}

/// Counts the files whose copies are on fewer independent disks than their failure domains suggest,
/// up to `target`. Returns `None` if there are none.
pub(super) fn find(volume: &Volume, locations: &Locations, target: usize) -> Option<SharedDisks> {
    let storages = storage_by_location(volume, locations);
    let Dependence { backend, cause } = find_dependence(&storages)?;
    let lacks_independent_copies = |holders: &Holders| {
        let storages_of_copies: Vec<_> =
            holders.copies.iter().filter_map(|copy| storages.get(&copy.id)).collect();
        let domains: BTreeSet<_> =
            storages_of_copies.iter().map(|storage| storage.domain).collect();
        count_independent(&storages_of_copies) < domains.len().min(target)
    };
    let files = volume.namespace.holdings.coverage().files(lacks_independent_copies);
    (files > 0).then_some(SharedDisks { files, cause, backend })
}

/// Returns a note if a directory backend may share a disk with another location, because a
/// filesystem hides which disks it uses.
pub(super) fn unknown_independence(volume: &Volume) -> Option<String> {
    let locations = volume.registry.locations();
    let mut storages = storage_by_location(volume, &locations);
    // Keep the locations that are on a disk, and whose domain is the default for a filesystem.
    storages
        .retain(|_, storage| storage.domain.starts_with("device:") && !storage.disks.is_empty());

    for (id, storage) in storages.iter().filter(|(id, _)| !id.is_local()) {
        for (other_id, other) in &storages {
            if other.disks.is_disjoint(&storage.disks)
                && let Some(filesystem) =
                    storage.opaque_filesystem.as_ref().or(other.opaque_filesystem.as_ref())
            {
                let declare = Suggestion::cairn("backend set").arg(id).words("domain=NAME");
                return Some(format!(
                    "it is unknown whether \"{id}\" and \"{other_id}\" are on separate disks, \
                     because {filesystem} hides them; if they are, confirm it with {declare}"
                ));
            }
        }
    }
    None
}

/// Returns the storage behind each location that holds copies.
fn storage_by_location<'p>(
    volume: &Volume,
    locations: &'p Locations,
) -> BTreeMap<&'p BackendId, Storage<'p>> {
    let specs = volume.registry.specs();
    let mut storages = BTreeMap::new();
    for location in locations.all.iter().filter(|location| location.holds_copies()) {
        let domain = location.domains[0].as_str();
        let path = match specs.iter().find(|spec| spec.id == location.id) {
            Some(spec) if location.readable => spec.data_path(),
            Some(_) => None,
            // Only the local store has no backend specification.
            None => Some(volume.dir.clone()),
        };
        let Medium { disks, opaque } = medium_of(&location.id, domain, path.as_deref());
        storages.insert(&location.id, Storage { domain, disks, opaque_filesystem: opaque });
    }

    storages
}

/// A backend whose copies are not independent of the others.
struct Dependence {
    backend: BackendId,
    /// The reason, as a sentence.
    cause: String,
}

/// Finds a backend that is in memory, or shares a disk with another failure domain.
fn find_dependence(storages: &BTreeMap<&BackendId, Storage<'_>>) -> Option<Dependence> {
    for (&id, storage) in storages.iter().filter(|(id, _)| !id.is_local()) {
        if storage.disks.is_empty() {
            let cause = format!("Backend \"{id}\" is in memory, and is lost at a restart.");
            return Some(Dependence { backend: id.clone(), cause });
        }

        for (other_id, other) in storages {
            if other.domain != storage.domain
                && let Some(disk) = storage.disks.intersection(&other.disks).next()
            {
                let cause =
                    format!("\"{id}\" and \"{other_id}\" are on the same physical disk ({disk}).");
                return Some(Dependence { backend: id.clone(), cause });
            }
        }
    }
    None
}

/// Counts storages that share no disk, preferring those with few disks.
fn count_independent(storages: &[&Storage<'_>]) -> usize {
    let mut disk_sets: Vec<_> = storages.iter().map(|storage| &storage.disks).collect();
    disk_sets.sort_by_key(|disks| disks.len());
    let mut independent_sets: Vec<&BTreeSet<String>> = Vec::new();
    for disks in disk_sets {
        if !disks.is_empty() && independent_sets.iter().all(|other| other.is_disjoint(disks)) {
            independent_sets.push(disks);
        }
    }
    independent_sets.len()
}
