//! Keeps a backend from ceasing to get every file, unless the owner has chosen that.
//!
//! When a volume pools more backends than its policy wants copies, each of them holds only a share
//! of the files. Such a partial backend cannot restore the volume by itself. A new backend
//! therefore makes the volume mirror its files to all of them instead, and is refused if the
//! policy's `max` does not allow that. A command by which the owner chooses pooling names the
//! backends that become partial.

use std::collections::BTreeSet;

use cairnfs_backends::BackendSpec;
use cairnfs_backends::peer::members::node_of;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{BackendId, Suggestion};
use cairnfs_replication::Policy;
use cairnfs_volume::Volume;

/// The set of backends that receive only some of the files, as of the time it was computed.
pub(crate) struct PartialBackends {
    ids: BTreeSet<BackendId>,
    /// The policy gives no backend any new file.
    is_local_only: bool,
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
        let specs = volume.registry.specs();
        let ids = specs.iter().filter(|spec| is_partial(spec)).map(|spec| spec.id.clone());

        let gets_new_files = |id: &BackendId| {
            let gets_a_share = !locations.keeps_only_local_copy(policy) && !is_barred(id, policy);
            gets_a_share || locations.gets_every_file(id, policy)
        };
        let is_local_only = !specs.iter().any(|spec| gets_new_files(&spec.id));
        Self { ids: ids.collect(), is_local_only }
    }

    /// Returns the backends that are partial in this set, but were not in `earlier`.
    pub fn added_since<'s>(&'s self, earlier: &'s Self) -> impl Iterator<Item = &'s BackendId> {
        self.ids.difference(&earlier.ids)
    }

    /// Returns a warning that names the backends which have become partial since `earlier`, if any.
    pub fn warning_since(&self, earlier: &Self, policy: &Policy) -> Option<String> {
        self.format_warning(&self.added_since(earlier).collect::<Vec<_>>(), policy)
    }

    /// Says that the backends `ids` do not get every file, and how to change that. Returns `None`
    /// if there are none.
    fn format_warning(&self, ids: &[&BackendId], policy: &Policy) -> Option<String> {
        let subject = match ids {
            [] => return None,
            [id] => format!("backend \"{id}\" does"),
            _ => {
                let names: Vec<String> = ids.iter().map(|id| format!("\"{id}\"")).collect();
                format!("backends {} do", names.join(", "))
            }
        };

        let effect = if self.is_local_only {
            "not get new or changed files, so those are only on this machine"
        } else {
            "not get every file, so a recovery needs other backends too"
        };
        Some(format!("{subject} {effect}; for a full copy, {}", full_copy_advice(ids, policy)))
    }
}

/// Returns whether `policy` keeps a backend from being chosen, however high its target is.
fn is_barred(id: &BackendId, policy: &Policy) -> bool {
    policy.exclude.contains(id) || policy.has_zero_weight(id)
}

/// Says how the backends `ids` can get every file under `policy`.
fn full_copy_advice(ids: &[&BackendId], policy: &Policy) -> String {
    let id = if let [id] = ids { id.as_str() } else { "ID" };
    let complete = Suggestion::cairn("backend set").arg(id).words("complete=1");
    if ids.iter().any(|id| policy.exclude.contains(id)) {
        format!("take the backend out of the policy's exclude=, and if need be run {complete}")
    } else if ids.iter().any(|id| policy.has_zero_weight(id)) {
        format!("run {complete}")
    } else {
        format!("run {complete} or raise the policy's target= above {}", policy.target)
    }
}

/// Refuses a new backend if the policy's `max` leaves no room for all backends to get every file,
/// unless the owner has chosen pooling.
pub(super) fn check_room(volume: &Volume, new: &BackendSpec) -> Result<()> {
    let policy = volume.policy_in_effect();
    let locations = volume.registry.locations();
    let copies = locations.copies_if_mirrored(&policy) + 1;
    let takes_no_share = new.is_read_only() || policy.exclude.contains(&new.id);
    let is_pooled = new.options().complete == Some(false)
        || new.settings().tier.is_some()
        || locations.is_pooling_chosen(&policy);
    if copies <= usize::from(policy.max) || takes_no_share || is_pooled {
        return Ok(());
    }

    // A cluster's stores have `complete=1`, which `max` does not limit.
    if node_of(&new.url).is_some() {
        return Ok(());
    }

    let would_become_partial = locations.all.iter().enumerate().any(|(index, backend)| {
        !backend.id.is_local()
            && !locations.complete.contains(&index)
            && locations.gets_every_file(&backend.id, &policy)
    });
    let is_new_complete = new.options().complete == Some(true) || new.is_removable();
    let would_be_only_partial_one = !is_new_complete
        && !locations.complete.is_empty()
        && locations.partial_backends(&policy).next().is_none();
    if !would_become_partial && !would_be_only_partial_one {
        return Ok(());
    }

    let raise = Suggestion::cairn("policy set").arg(format!("max={copies}")).on(&volume.dir);
    let problem = format!(
        "cannot add backend \"{}\": giving every backend every file takes {copies} copies, and the \
         policy has max={}",
        new.id, policy.max
    );
    Err(usage(problem).with_hint(format!(
        "allow that with {raise}, or add complete=0 to the URL to spread the files over the backends"
    )))
}

/// Extends placement to the backend `added`, so that neither it nor another one becomes partial and
/// every file gets a copy off this machine. `earlier` is the set from before the addition.
pub(super) fn extend_placement(
    volume: &Volume,
    added: &BackendId,
    earlier: &PartialBackends,
) -> Result<()> {
    let machine = volume.replicator.machine();
    let policy = volume.policy_in_effect();
    let locations = volume.registry.locations();
    if locations.number(added).is_some_and(|index| locations.off_machine.contains(&index)) {
        machine.start_off_machine_copies()?;
    }

    // A volume that pools already goes on doing so, and so does one that keeps no backend copies.
    let locations = volume.registry.locations();
    let was_pooling = volume
        .registry
        .specs()
        .iter()
        .any(|spec| earlier.ids.contains(&spec.id) && !policy.exclude.contains(&spec.id));
    let is_newly_partial = |id: &BackendId| {
        if id == added { !was_pooling } else { !earlier.ids.contains(id) }
    };
    if locations.partial_backends(&policy).any(|backend| is_newly_partial(&backend.id))
        && !locations.is_pooling_chosen(&policy)
        && !locations.keeps_only_local_copy(&policy)
    {
        machine.start_mirroring(policy.target)?;
    }
    Ok(())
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
    partial.format_warning(&unintended.map(|spec| &spec.id).collect::<Vec<_>>(), &policy)
}
