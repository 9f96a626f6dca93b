//! Deletes the manifest names that have piled up while a backend's credentials could not delete.
//!
//! Each checkpoint has a manifest, which a backend lists under a name that points to its CID.
//!
//! If there are very many, a listing shows only the newest. A pass would then not mark the
//! manifests of the others and would leave their names dangling, so those names are deleted first.

use futures_util::future::try_join_all;

use super::collector::Pass;
use crate::error::Result;
use crate::history::{manifest_prefix, older_names};

/// Number of manifests whose names stay. The upload of checkpoints deletes old names too, and keeps
/// fewer than this, so a pass usually finds nothing to do.
const KEPT_MANIFESTS: usize = 32;
const CONCURRENT_DELETIONS: usize = 16;

impl Pass<'_> {
    /// Deletes the names of all but the newest [`KEPT_MANIFESTS`] manifests. Refuses the pass if
    /// the backend keeps listing them.
    pub(super) fn delete_old_names(&self) -> Result<()> {
        let source = self.source();
        let mut previous_listing = Vec::new();
        loop {
            let listed = source.call(self.backend.names(&manifest_prefix(&self.volume)))?;
            let old_names = older_names(&self.volume, &listed, KEPT_MANIFESTS);
            if old_names.is_empty() {
                return Ok(());
            }
            if listed == previous_listing {
                return Err(self.refusal("it still lists the checkpoints that were deleted"));
            }

            for batch in old_names.chunks(CONCURRENT_DELETIONS) {
                self.check_running()?;
                source
                    .call(try_join_all(batch.iter().map(|name| self.backend.delete_name(name))))?;
            }
            previous_listing = listed;
        }
    }
}
