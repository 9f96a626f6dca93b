//! Matches the backend that the user named for a recovery with those that the checkpoint lists.
//!
//! The user may reach a backend under a new address, such as a disk at another mount point. It is
//! recognised by its id, its address or the unique ID in its marker file, and the list is corrected
//! accordingly.

use cairnfs_backends::BackendSpec;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{BackendId, Timestamp};
use cairnfs_metadata::{BackendRecord, MetadataError, Namespace};

/// The relation of a checkpoint's backend to the one that the user named, judged by their markers.
#[derive(PartialEq, Eq)]
pub(super) enum MarkerMatch {
    /// The markers differ, or one is unknown.
    OtherBackend,
    /// It has the same marker, and still responds at the address in the checkpoint.
    Alias,
    /// It has the same marker, and no longer responds at that address.
    Relocated,
}

/// The backends of a recovered volume.
pub(crate) struct KnownBackends {
    pub specs: Vec<BackendSpec>,
    /// The backend whose address differs from the one in the checkpoint.
    moved: Option<BackendId>,
    /// Backends that the checkpoint lists at that new address, which are therefore aliases.
    dropped_aliases: Vec<BackendId>,
}

impl KnownBackends {
    /// Finds the backend that the user named among the checkpoint's `specs`: by the id in the URL,
    /// by its address, or by its marker. Otherwise it is added.
    ///
    /// `named` is the parsed `url`. `by_marker` compares a backend's marker with that of `named`.
    pub(super) fn with_source(
        url: &str,
        named: &BackendSpec,
        mut specs: Vec<BackendSpec>,
        by_marker: &dyn Fn(&BackendSpec) -> MarkerMatch,
    ) -> Result<Self> {
        let mut moved = None;
        let mut dropped_aliases = Vec::new();
        let given_id = BackendSpec::given_id(url).map_err(usage)?;
        let by_id = specs.iter().position(|known| Some(&known.id) == given_id.as_ref());
        let by_address = || specs.iter().position(|known| known.is_same_location(named));
        let relocated =
            || specs.iter().position(|known| by_marker(known) == MarkerMatch::Relocated);
        if let Some(index) = by_id.or_else(by_address).or_else(relocated) {
            let known = &mut specs[index];
            if known.is_same_location(named) {
                *known = known.with_auth_of(named).with_publishing_choice_of(named);
            } else {
                // The backend has moved. Any other entry for its new address is an alias of it.
                let id = known.id.clone();
                *known = known.moved_to(named);
                let aliases =
                    specs.iter().filter(|alias| alias.is_same_location(named) && alias.id != id);
                dropped_aliases.extend(aliases.map(|alias| alias.id.clone()));
                specs.retain(|spec| !dropped_aliases.contains(&spec.id));
                moved = Some(id);
            }
        } else if specs.iter().all(|known| by_marker(known) == MarkerMatch::OtherBackend) {
            let taken: Vec<_> = specs.iter().map(|known| known.id.clone()).collect();
            let added = BackendSpec::parse(url, &taken).map_err(usage)?;
            let known = taken.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            tracing::warn!(
                backend = %added.id, %known,
                "the volume does not know this backend, so it is added; if it is a known one at a \
                 new address, recover into a new folder with id=ID in the URL"
            );
            specs.push(added);
        }

        // The backend may have been encrypted after the checkpoint was written.
        for spec in &mut specs {
            if named.is_encrypted() && spec.is_same_location(named) {
                *spec = spec.encrypted();
            }
        }
        Ok(Self { specs, moved, dropped_aliases })
    }

    /// Deletes the replica records of the backends that turned out to be aliases.
    pub(super) fn forget_aliases(&self, namespace: &Namespace) -> Result<(), MetadataError> {
        self.dropped_aliases.iter().try_for_each(|id| namespace.forget_backend(id).map(drop))
    }

    /// Marks the replicas on a backend at a new address as suspect, so that they are verified. It
    /// may be an incomplete copy of the original.
    pub(super) fn distrust_moved(
        &self,
        namespace: &Namespace,
        now: Timestamp,
    ) -> Result<(), MetadataError> {
        let record = BackendRecord { trusted_since: now, ..BackendRecord::default() };
        match &self.moved {
            Some(id) => namespace.set_backend_record(id, Some(&record)),
            None => Ok(()),
        }
    }
}
