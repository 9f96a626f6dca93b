//! Gives the volume the policies, files, snapshots and quotas of another open volume, while it stays
//! in use.
//!
//! This is a restore in place whose earlier tree belongs to the other volume. The restored files
//! cannot refer to that volume's blocks, so a [`VolumeSink`] copies their data.

use std::cell::RefCell;
use std::path::Path;

use cairnfs_archive::copy::node::Node;
use cairnfs_archive::copy::rules::NewerNames;
use cairnfs_archive::copy::saved::Subtree;
use cairnfs_base::types::Ino;
use cairnfs_base::types::error::{Result, damaged, failed};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::{resolve, vfs_failure};
use cairnfs_volume::protocol::handler::Progress;
use cairnfs_volume::protocol::operations::restore_points::RestoredPath;
use cairnfs_volume::workers::restore_points::mass_change::excuse_losses;

use super::copier::Copier;
use super::other_snapshots::copy_snapshots;
use super::plan::Plan;
use super::{ensure_undo_point, in_place};
use crate::backup::interruption::Interruption;
use crate::backup::sink::{Copied, VolumeSink};
use crate::files::info::sync;
use crate::files::names::NameEditor;
use crate::operation::Context;
use crate::policy::rules::{define, definitions_of, set_volume};
use crate::timeline::sources::VolumeData;

/// Gives the volume the state of `source`, and waits until the backends have the changes. A restore
/// point keeps the previous tree, and the volume keeps its own snapshots. Returns the names of the
/// snapshots that were added.
pub(crate) fn adopt_state(context: Context<'_>, source: &Volume) -> Result<Vec<String>> {
    let Context { volume, mountpoint, client, progress, .. } = context;
    let interruption = Interruption::of_client(volume, client);
    // The policies come first, so that no file is copied to a backend that they exclude.
    copy_policies(volume, source, progress)?;

    // The user asked for files to be replaced. This guard and `excuse_losses` below keep that from
    // being reported as a suspicious mass change.
    let _intended_losses = volume.vfs.bursts().intend_losses();
    let result = replace_tree(volume, source, mountpoint, &interruption).and_then(|()| {
        // A snapshot passes through the live tree, where no quota may count it.
        remove_quotas(volume)?;
        let snapshots = copy_snapshots(volume, source, &interruption);
        copy_quotas(volume, source).map(|()| snapshots)
    });
    excuse_losses(&volume.namespace)?;
    let snapshots = result?;

    // This precedes the error of a snapshot, after which the user may discard the other side.
    sync(volume, b"", progress)?;
    snapshots
}

/// Sets the default policy and the named policies of `source`. Other named policies stay, because
/// the volume's own history may use them.
fn copy_policies(volume: &Volume, source: &Volume, progress: Progress<'_>) -> Result<()> {
    let own_parts = volume.policy.read().parts();
    let source_parts = source.policy.read().parts();
    let changed_parts = source_parts.into_iter().filter(|part| !own_parts.contains(part));
    let changes: Vec<_> = changed_parts.map(|(key, value)| format!("{key}={value}")).collect();
    if !changes.is_empty() {
        set_volume(volume, &changes.join(","), progress)?;
    }

    let own_definitions = definitions_of(volume);
    for (name, text) in definitions_of(source) {
        if own_definitions.get(&name) != Some(&text) {
            define(volume, &name, &text)?;
        }
    }
    Ok(())
}

fn remove_quotas(volume: &Volume) -> Result<()> {
    for quota in volume.namespace.quota_meter.quotas_below(Ino::ROOT)? {
        volume.vfs.remove_quota(quota.ino)?;
    }
    Ok(())
}

/// Sets each quota of `source` on the directory with the same path.
fn copy_quotas(volume: &Volume, source: &Volume) -> Result<()> {
    for quota in source.namespace.quota_meter.count_quotas_below(Ino::ROOT)? {
        let Some(path) = source.namespace.path_of(quota.ino)? else { continue };
        let (ino, shown) = resolve(volume, &path)?;
        volume.vfs.set_quota(ino, quota.limits).map_err(|error| vfs_failure(error, &shown))?;
    }
    Ok(())
}

/// Replaces the volume's tree with that of `source`.
fn replace_tree(
    volume: &Volume,
    source: &Volume,
    mountpoint: Option<&Path>,
    interruption: &Interruption,
) -> Result<()> {
    let view = source.namespace.views.now()?;
    let top = Node::load(&view, Ino::ROOT)?;
    let plan = Plan {
        volume,
        source: Subtree {
            tree: &view,
            data: &VolumeData::of_unmounted(source),
            top,
            path: Vec::new(),
        },
        sidecars: Vec::new(),
        destination: &[],
        newer: NewerNames::Delete,
        only_deleted: false,
        has_own_data: false,
        changed_before: None,
        findings: RefCell::default(),
    };
    super::check::check(&plan, mountpoint, interruption)?;

    let mut check = |_: &Copied| interruption.check("the copy");
    let sink = VolumeSink::new(volume, interruption, &mut check);
    let copier = Copier { volume, references: None, sink, top_policy: None };
    let mut report =
        RestoredPath { undo: Some(ensure_undo_point(volume)?), ..RestoredPath::default() };
    let editor = NameEditor::new(mountpoint.map(Into::into));
    in_place::apply(&plan, &editor, Ino::ROOT, copier, &mut report)?;

    if let Some(first) = report.lost.first() {
        return Err(damaged(format!("cannot copy {first}: {}", report.omission())));
    }
    match report.notes.first() {
        Some(first) if report.unset_attributes > 0 => Err(failed(first.clone())),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
