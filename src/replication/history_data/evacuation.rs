//! Finds the versions in restore points that depend on some locations, and copies them elsewhere.
//!
//! The replication queue moves only the present contents of files. Before a backend is removed, the
//! earlier versions that only it holds must be moved too, or they would be lost with it.
//!
//! Only the versions in listed restore points are moved.

use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{ContentRecord, MetadataError, Need};

use super::rounds::{Round, copy_in_rounds, sole_destination};
use super::upload::upload;
use crate::error::{ReplicationError, Result};
use crate::machine::Candidate;
use crate::replicator::Replicator;
use crate::shared::Shared;

/// A number of earlier versions of files, and their size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VersionTally {
    pub versions: u64,
    pub bytes: u64,
}

/// Counts and moves the earlier versions that the listed restore points keep.
pub struct Evacuation<'e> {
    replicator: &'e Replicator,
    shared: &'e Shared,
}

impl<'e> Evacuation<'e> {
    pub fn new(replicator: &'e Replicator) -> Self {
        Self { replicator, shared: &replicator.shared }
    }

    /// Visits the unreferenced contents of listed points that have a replica at one of `locations`.
    fn for_each_version_at(
        &self,
        locations: &[BackendId],
        visit: &mut dyn FnMut(&Cid, &ContentRecord),
    ) -> Result<(), MetadataError> {
        let namespace = &self.shared.namespace;
        namespace.needed.each_in_points(&mut |root, needs| {
            if needs.contains(&Need::Listed)
                && let Some(record) = namespace.content(root)?
                && record.refs == 0
                && record.good_copies().any(|copy| locations.contains(&copy.backend))
            {
                visit(root, &record);
            }
            Ok(())
        })
    }

    /// Counts the versions that would have no replica without `locations`.
    pub fn only_at(&self, locations: &[BackendId]) -> Result<VersionTally, MetadataError> {
        let configured = self.shared.registry.locations();
        let is_remaining = |id: &BackendId| {
            !locations.contains(id) && configured.get(id).is_some_and(Candidate::holds_copies)
        };

        let mut tally = VersionTally::default();
        self.for_each_version_at(locations, &mut |_, record| {
            if !record.good_copies().any(|copy| is_remaining(&copy.backend)) {
                tally.versions += 1;
                tally.bytes = tally.bytes.saturating_add(record.size);
            }
        })?;
        Ok(tally)
    }

    /// Copies the versions of which `from` is the only backend to another one, preferably
    /// `successor`. If no backend accepts them, they go to the local store. Returns the versions
    /// that still depend on `from` afterwards.
    pub fn run(&self, from: &BackendId, successor: Option<&BackendId>) -> Result<VersionTally> {
        copy_in_rounds(
            || self.plan(from, successor),
            |destination, roots| self.copy(destination, roots),
        )?;
        Ok(self.only_at(std::slice::from_ref(from))?)
    }

    /// Chooses destinations for the next batch of readable versions that only `from` holds.
    fn plan(
        &self,
        from: &BackendId,
        successor: Option<&BackendId>,
    ) -> Result<Round, MetadataError> {
        let locations = self.shared.registry.locations();
        let is_readable = locations.get(from).is_some_and(|location| location.readable);

        let mut round = Round::default();
        self.for_each_version_at(std::slice::from_ref(from), &mut |root, record| {
            let is_on_other_backend =
                locations.lasting_holders(record).any(|location| location.id != *from);
            let is_in_local_store = record.is_here();
            let has_source = is_readable || is_in_local_store;
            if round.is_full() || is_on_other_backend || !has_source {
                return;
            }

            let backend = sole_destination(self.shared, &locations, root, record, successor);
            let local = if is_in_local_store { None } else { locations.local_replica() };
            if let Some(index) = backend.or(local) {
                round.add(&locations.all[index].id, root);
            }
        })?;
        Ok(round)
    }

    /// Copies contents to a backend or the local store, and returns how many were copied.
    fn copy(&self, destination: &BackendId, roots: &[Cid]) -> Result<usize> {
        if !destination.is_local() {
            return upload(self.shared, destination, roots);
        }

        match self.replicator.fetch_all(roots) {
            Ok(_) => Ok(roots.len()),
            Err(error @ ReplicationError::NoGoodCopy { .. }) => {
                tracing::warn!(%error, "cannot download an earlier version");
                Ok(0)
            }
            Err(error) => Err(error),
        }
    }
}
