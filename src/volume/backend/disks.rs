//! Finds the physical disks below the local store and the backends on this machine.
//!
//! By default, each filesystem is a failure domain. Two filesystems may share a physical disk,
//! however.
//!
//! If there are enough independent disks for the wanted number of copies, the planner of replicas
//! counts disks, and moves copies accordingly. Otherwise it counts filesystems, so that writes go
//! on, and only the status reports the shortage.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnfs_base::runtime::Medium;
use cairnfs_base::types::BackendId;
use cairnfs_replication::Registry;
use cairnfs_replication::machine::SharedDisks;

/// Returns the physical disks that hold a location's data. A backend in memory has none. If the
/// user has named the failure domain, or `path` is unknown, the domain is taken as one disk.
pub fn medium_of(id: &BackendId, domain: &str, path: Option<&Path>) -> Medium {
    let domain_as_disk = Medium { disks: [domain.to_owned()].into(), opaque: None };
    // The default domain of a filesystem has the form `device:MAJOR:MINOR`.
    let Some(device) = domain.strip_prefix("device:") else { return domain_as_disk };
    let Some(path) = path else { return domain_as_disk };

    match Medium::of(device, path) {
        Ok(medium) if !medium.disks.is_empty() || !id.is_local() => medium,
        // The local store counts as a disk even if it is in memory.
        Ok(_) => domain_as_disk,
        Err(error) => {
            tracing::warn!(%error, backend = %id, "cannot find the physical disk");
            domain_as_disk
        }
    }
}

/// A location that can take copies.
#[derive(Debug, PartialEq, Eq)]
struct Location {
    id: BackendId,
    domain: String,
    path: Option<PathBuf>,
}

/// A failure domain and the physical disks below it.
struct DomainDisks<'d> {
    domain: &'d str,
    disks: BTreeSet<String>,
}

/// Tells the planner which locations share a disk.
pub(crate) struct DiskWatcher {
    /// The volume folder, which holds the local store.
    dir: PathBuf,
    registry: Arc<Registry>,
    /// The number of wanted copies at the last update.
    last_target: usize,
    /// The locations at the last update.
    last_locations: Vec<Location>,
}

impl DiskWatcher {
    pub fn new(dir: &Path, registry: &Arc<Registry>) -> Self {
        Self {
            dir: dir.to_owned(),
            registry: Arc::clone(registry),
            last_target: 0,
            last_locations: Vec::new(),
        }
    }

    /// Examines the disks if the locations or the number of wanted copies have changed.
    pub fn update(&mut self, target: usize) {
        let locations = self.locations();
        if target == self.last_target && locations == self.last_locations {
            return;
        }

        let mut disks_by_domain = Vec::new();
        for location in &locations {
            let medium = medium_of(&location.id, &location.domain, location.path.as_deref());
            disks_by_domain.push(DomainDisks { domain: &location.domain, disks: medium.disks });
        }
        let shared_disks = find_shared_disks(&disks_by_domain, target);
        self.registry.backend_table().write().set_shared_disks(shared_disks);

        self.last_target = target;
        self.last_locations = locations;
    }

    /// Returns the locations that can take new copies, including the local store unless it is a
    /// cache.
    fn locations(&self) -> Vec<Location> {
        let mut locations = Vec::new();
        let id = BackendId::local();
        if let Some(domain) = self.registry.domain_of(&id)
            && !self.registry.is_local_cache()
        {
            locations.push(Location { id, domain, path: Some(self.dir.clone()) });
        }

        let specs = self.registry.specs();
        for status in self.registry.statuses() {
            let Some(spec) = specs.iter().find(|spec| spec.id == status.id) else { continue };
            if !status.draining && !status.given_up && !status.read_only && !spec.is_read_only() {
                // The path of an unreachable backend may hang, or lie on another disk.
                let is_reachable = self.registry.get(&status.id).is_some();
                let path = if is_reachable { spec.data_path() } else { None };
                locations.push(Location { id: status.id, domain: status.domain, path });
            }
        }

        locations
    }
}

/// Groups the failure domains that share a disk, given the disks of each. Reports no sharing if
/// fewer than `target` independent groups would remain.
fn find_shared_disks(locations: &[DomainDisks<'_>], target: usize) -> SharedDisks {
    let mut shared = SharedDisks::default();
    // Each group is named after its first domain.
    let mut groups: Vec<DomainDisks<'_>> = Vec::new();
    for DomainDisks { domain, disks } in locations {
        if disks.is_empty() {
            // The location is in memory.
            shared.volatile.insert((*domain).to_owned());
            continue;
        }

        let shares_disk = |group: &&mut DomainDisks<'_>| {
            group.domain == *domain || !group.disks.is_disjoint(disks)
        };
        match groups.iter_mut().find(shares_disk) {
            Some(group) => {
                group.disks.extend(disks.iter().cloned());
                if group.domain != *domain {
                    shared.merged.insert((*domain).to_owned(), group.domain.to_owned());
                }
            }
            None => groups.push(DomainDisks { domain, disks: disks.clone() }),
        }
    }

    if groups.len() >= target { shared } else { SharedDisks::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn domains_merge_only_if_the_target_can_be_met() {
        let on = |domain, disks: &[&str]| DomainDisks {
            domain,
            disks: disks.iter().map(ToString::to_string).collect(),
        };
        let all = [on("home", &["a"]), on("data", &["a"]), on("tmp", &[]), on("usb", &["b"])];
        let shared = find_shared_disks(&all, 2);
        assert_eq!(Vec::from_iter(shared.merged), [("data".to_owned(), "home".to_owned())]);
        assert_eq!(Vec::from_iter(shared.volatile), ["tmp"]);
        assert_eq!(find_shared_disks(&all, 3), SharedDisks::default());
    }
}
