//! Finds the configured backends that may be the same storage under two URLs.
//!
//! Aliases have the same ID in their marker file, but so has a copy of a backend. A probe, which
//! writes through one URL and reads through the other, tells the two apart.

use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::BackendId;

use super::Attached;
use crate::backend::aliases;

/// The comparison of a backend's marker with the one that was recorded for it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MarkerCheck {
    /// No marker was recorded, or the backend is opened later.
    NotCompared,
    Matches,
    /// The backend has another marker, or could not be opened.
    Differs,
}

/// A backend before aliases have been merged.
pub(super) struct Unmerged {
    pub attached: Attached,
    pub marker: MarkerCheck,
}

/// An earlier backend that may be the same storage as the one being attached.
pub(super) struct PossibleAlias {
    pub primary: BackendId,
    /// Whether both are known to be the same storage.
    pub is_confirmed: bool,
}

/// Returns the first of `others` that may be the same storage as `attached`.
pub(super) fn find_alias(
    attached: &Attached,
    marker: MarkerCheck,
    others: &[Attached],
    bridge: &Bridge,
) -> Option<PossibleAlias> {
    let backend = attached.opened.as_ref().ok()?;
    for other in others {
        let Ok(other_backend) = &other.opened else { continue };
        let is_alias =
            aliases::is_alias((&other.spec, other_backend), (&attached.spec, backend), bridge);

        // If the probe is inconclusive, backends that were distinct before are treated as copies.
        let is_distinct =
            is_alias == Some(false) || (is_alias.is_none() && marker == MarkerCheck::Matches);
        if !is_distinct {
            let is_confirmed = is_alias == Some(true);
            return Some(PossibleAlias { primary: other.spec.id.clone(), is_confirmed });
        }
    }
    None
}
