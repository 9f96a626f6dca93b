//! Warns when a backend stops receiving a copy of every file.
//!
//! When a volume has more backends than its policy wants copies, the files are spread over them,
//! and each backend holds only a share. Such a *partial* backend cannot restore the volume by
//! itself. Adding a backend or changing a policy can have that effect unintentionally, so those
//! commands compare the partial backends before and after their change, and warn of the new ones.

use std::collections::BTreeSet;

use crate::backends::BackendSpec;
use crate::replication::Policy;
use crate::types::{BackendId, Suggestion};
use crate::volume::Volume;

/// The set of backends that receive only some of the files, as of the time it was computed.
pub(crate) struct PartialBackends {
    ids: BTreeSet<BackendId>,
}

impl PartialBackends {
    /// Returns the backends that are partial under the policy of the root directory.
    pub fn current(volume: &Volume) -> Self {
        Self::under_policy(volume, &volume.policy_in_effect())
    }

    /// Returns the backends that are partial under `policy`. Backends that take no new copies at
    /// all, such as read-only or draining ones, are not included.
    pub fn under_policy(volume: &Volume, policy: &Policy) -> Self {
        let locations = volume.registry.locations();
        let is_partial = |spec: &BackendSpec| {
            let takes_copies = locations
                .get(&spec.id)
                .is_some_and(|location| location.holds_copies() && !location.draining);
            takes_copies && !spec.is_read_only() && !locations.gets_every_file(&spec.id, policy)
        };
        let partial = volume.registry.specs().into_iter().filter(is_partial);
        Self { ids: partial.map(|spec| spec.id).collect() }
    }

    /// Returns the backends that are partial in this set, but were not in `earlier`.
    pub fn added_since<'s>(&'s self, earlier: &'s Self) -> impl Iterator<Item = &'s BackendId> {
        self.ids.difference(&earlier.ids)
    }

    /// Returns a warning that names the backends which have become partial since `earlier`, if any.
    pub fn warning_since(&self, earlier: &Self, policy: &Policy) -> Option<String> {
        format_warning(&self.added_since(earlier).collect::<Vec<_>>(), policy)
    }
}

/// Returns the warning for a command that has changed the backends or the volume's policy.
/// `earlier` is the set of partial backends from before the change.
pub(crate) fn warning_since(volume: &Volume, earlier: &PartialBackends) -> Option<String> {
    PartialBackends::current(volume).warning_since(earlier, &volume.policy_in_effect())
}

/// Returns a note for `cairn status` on the partial backends, except those that the user has made
/// partial on purpose with `complete=0` or `exclude=`.
pub(crate) fn status_note(volume: &Volume) -> Option<String> {
    // A backend that is being replaced and its successor share the files only for a while.
    let moves = volume.replicator.machine().moves();
    if moves.iter().any(|(_, job, _)| job.from.is_some()) {
        return None;
    }

    let policy = volume.policy_in_effect();
    let partial = PartialBackends::under_policy(volume, &policy);
    let specs = volume.registry.specs();
    let unintended = specs.iter().filter(|spec| {
        partial.ids.contains(&spec.id)
            && spec.options().complete.is_none()
            && !policy.exclude.contains(&spec.id)
    });
    format_warning(&unintended.map(|spec| &spec.id).collect::<Vec<_>>(), &policy)
}

/// Says that the backends `ids` do not get every file, and how to change that. Returns `None` if
/// there are none.
fn format_warning(ids: &[&BackendId], policy: &Policy) -> Option<String> {
    let (subject, id) = match ids {
        [] => return None,
        [id] => (format!("backend \"{id}\" does"), id.as_str()),
        _ => {
            let names: Vec<String> = ids.iter().map(|id| format!("\"{id}\"")).collect();
            (format!("backends {} do", names.join(", ")), "ID")
        }
    };

    let remedy = if ids.iter().all(|id| policy.exclude.contains(id)) {
        "the policy's exclude= overrides complete=1".to_owned()
    } else {
        let complete = Suggestion::cairn("backend set").arg(id).words("complete=1");
        format!(
            "for a full copy, run {complete} or raise the policy's target= above {}",
            policy.target
        )
    };
    Some(format!("{subject} not get every file, so a recovery needs other backends too; {remedy}"))
}
