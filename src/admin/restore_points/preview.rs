//! Reports what restoring a path over its current version would change, without changing anything.
//!
//! The earlier state is compared with the current tree, and each difference is classified by the
//! rules that [`super::in_place`] applies.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairnfs_base::types::error::{Result, failed, not_found};
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{Availability, Compared, Comparison, MetadataError, TreeNode};
use cairnfs_vfs::HIDDEN;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::operations::past::{
    AffectedPaths, Effect, PreviewRestore, RestorePreview,
};

use super::last_state::last_state_with;
use super::select::{State, path_of};
use super::sources::VolumeSources;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<PreviewRestore>()];

/// Number of paths that are named for each effect.
const MAX_LISTED_PATHS: usize = 10;
/// The comparison stops after this time, so that a huge tree still gets its confirmation page.
const TIME_LIMIT: Duration = Duration::from_secs(25);

/// Returns the state that `at` selects, or the last one before the path was deleted.
pub(super) fn select_state(volume: &Volume, names: &[Name], at: Option<&str>) -> Result<State> {
    match at {
        Some(at) => State::select(volume, at),
        None => last_state_with(volume, names),
    }
}

/// Returns whether a name belongs to an import or upload that was in progress.
pub(super) fn is_hidden(name: &Name) -> bool {
    name.as_bytes().starts_with(HIDDEN.as_bytes())
}

/// Returns what restoring `old` does to a path that has `new` now, or `None` if it changes nothing.
pub(super) fn effect_of(
    volume: &Volume,
    old: &TreeNode,
    new: Option<&TreeNode>,
) -> Result<Option<Effect>, MetadataError> {
    if let Some(new) = new.filter(|new| old.has_content_of(new)) {
        return Ok((!old.has_attributes_of(new)).then_some(Effect::Attributes));
    }

    let sources = VolumeSources::as_known(volume);
    let is_lost = match &old.inode.content {
        Some(root) if old.inode.kind == FileKind::File => {
            volume.namespace.deltas.availability(root, &sources)? == Availability::Lost
        }
        _ => false,
    };

    Ok(Some(match new {
        _ if is_lost => Effect::Lost,
        None => Effect::Recreated,
        Some(new) if !new.flags().is_empty() => Effect::Protected,
        Some(new) if new.is_directory() => Effect::Blocked,
        Some(_) => Effect::Replaced,
    }))
}

/// Counts `node`, and lists its path if it is among the first [`MAX_LISTED_PATHS`].
fn add_affected(affected: &mut AffectedPaths, node: &TreeNode, path: impl FnOnce() -> String) {
    if node.is_directory() {
        affected.directories += 1;
    } else {
        affected.files += 1;
        affected.bytes += if node.inode.kind == FileKind::File { node.inode.size } else { 0 };
    }

    if affected.first.len() < MAX_LISTED_PATHS {
        let slash = if node.is_directory() { "/" } else { "" };
        affected.first.push(format!("{}{slash}", path().trim_end_matches('/')));
    }
}

impl Operation for PreviewRestore {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<RestorePreview> {
        let start = Instant::now();
        let (names, _) = split_path(&self.path)?;
        let state = select_state(volume, &names, self.at.as_deref())?;
        let (earlier, old_top) = state.open(volume, &names)?;
        if old_top.is_none() {
            return Err(not_found(format!("{} did not exist at that time", path_of(&names))));
        }

        let mut current = volume.namespace.views.now().map_err(failed)?;
        if current.resolve(Ino::ROOT, &names).map_err(failed)?.is_some() {
            // A restore also replaces what has been written to open files.
            current = volume.vfs.cut(Ino::ROOT).map_err(failed)?.view;
        }

        let new_top = current.resolve(Ino::ROOT, &names).map_err(failed)?;
        let mut walk = Comparison::new(&earlier, old_top, &current, new_top).map_err(failed)?;
        let mut preview =
            RestorePreview { from: state.moment(), effects: BTreeMap::new(), is_partial: false };
        while let Some(step) = walk.step().map_err(failed)? {
            let Compared::Entry(pair) = step else { continue };
            if start.elapsed() > TIME_LIMIT {
                preview.is_partial = true;
                break;
            }
            if walk.names().last().is_some_and(is_hidden) {
                continue;
            }

            let effect = match &pair.old {
                Some(old) => effect_of(volume, old, pair.new.as_ref()).map_err(failed)?,
                None => Some(Effect::Newer),
            };
            if let Some(effect) = effect
                && let Some(node) = pair.old.as_ref().or(pair.new.as_ref())
            {
                let path = || path_of(names.iter().chain(walk.names()));
                add_affected(preview.effects.entry(effect).or_default(), node, path);
            }

            if pair.old.iter().chain(&pair.new).any(TreeNode::is_directory) {
                walk.enter(pair);
            }
        }

        Ok(preview)
    }
}
