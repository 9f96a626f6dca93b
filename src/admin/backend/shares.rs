//! Finds the backends that get only a share of the files, so that none becomes one unnoticed.

use std::collections::BTreeSet;

use crate::backends::BackendSpec;
use crate::replication::Policy;
use crate::types::{BackendId, Suggestion};
use crate::volume::Volume;

/// The backends that got only a share at some moment.
pub(crate) struct Shares(BTreeSet<BackendId>);

impl Shares {
    /// Returns those that do now, under the policy of the root directory.
    pub fn of(volume: &Volume) -> Self {
        Self::under(volume, &volume.policy_in_effect())
    }

    /// Backends that take no copies at all, or that are leaving, are not included.
    pub fn under(volume: &Volume, policy: &Policy) -> Self {
        let locations = volume.registry.locations();
        let is_share = |spec: &BackendSpec| {
            let takes_copies = locations
                .get(&spec.id)
                .is_some_and(|location| location.holds_copies() && !location.draining);
            takes_copies && !spec.is_read_only() && !locations.gets_every_file(&spec.id, policy)
        };
        Self(volume.registry.specs().into_iter().filter(is_share).map(|spec| spec.id).collect())
    }

    /// Returns the backends that are not among the `earlier` ones.
    pub fn since<'s>(&'s self, earlier: &'s Self) -> impl Iterator<Item = &'s BackendId> {
        self.0.difference(&earlier.0)
    }

    /// Returns the warning of a command that has turned these `earlier` shares into the present ones.
    pub fn warning_since(&self, earlier: &Self, policy: &Policy) -> Option<String> {
        describe(&self.since(earlier).collect::<Vec<_>>(), policy)
    }
}

/// Returns the warning of a command that has changed the backends or the volume's policy.
pub(crate) fn warning_since(volume: &Volume, earlier: &Shares) -> Option<String> {
    Shares::of(volume).warning_since(earlier, &volume.policy_in_effect())
}

/// Returns a note on the shares that the user has not asked for with `complete=0` or `exclude=`.
pub(crate) fn status_note(volume: &Volume) -> Option<String> {
    // A backend that is being replaced and its successor share the files only for a while.
    let moves = volume.replicator.machine().moves();
    if moves.iter().any(|(_, job, _)| job.from.is_some()) {
        return None;
    }

    let policy = volume.policy_in_effect();
    let shares = Shares::under(volume, &policy);
    let specs = volume.registry.specs();
    let unintended = specs.iter().filter(|spec| {
        shares.0.contains(&spec.id)
            && spec.options().complete.is_none()
            && !policy.exclude.contains(&spec.id)
    });
    describe(&unintended.map(|spec| &spec.id).collect::<Vec<_>>(), &policy)
}

fn describe(ids: &[&BackendId], policy: &Policy) -> Option<String> {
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
