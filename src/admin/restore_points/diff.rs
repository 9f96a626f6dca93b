//! `cairn diff`: the paths that differ between two states of the tree.
//!
//! The two trees are walked together. Every difference is counted, and the first ones are listed,
//! up to the limit of the request.

use cairnfs_base::types::error::{Result, failed, not_found};
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{Compared, Comparison, Pair, TreeNode, TreeView};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::restore_points::{
    ChangeKind, ChangedPath, CompareTrees, Differences,
};

use super::select::{State, path_of};
use crate::backup::interruption::Interruption;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<CompareTrees>()];

/// Number of paths between progress reports.
const PROGRESS_EVERY: u64 = 1024;

/// Classifies the difference between the two versions of a path. Returns `None` if they are equal.
fn change_of(pair: &Pair) -> Option<ChangeKind> {
    match (&pair.old, &pair.new) {
        (None, _) => Some(ChangeKind::Added),
        (_, None) => Some(ChangeKind::Removed),
        (Some(old), Some(new)) if !old.has_content_of(new) => Some(ChangeKind::Modified),
        (Some(old), Some(new)) => (!old.has_attributes_of(new)).then_some(ChangeKind::Attributes),
    }
}

fn file_size(node: Option<&TreeNode>) -> Option<u64> {
    node.filter(|node| node.inode.kind == FileKind::File).map(|node| node.inode.size)
}

/// Describes one change. The path of a directory gets a trailing slash.
fn changed_path(change: ChangeKind, mut path: String, pair: &Pair) -> ChangedPath {
    let old = pair.old.as_ref();
    let new = pair.new.as_ref();
    if new.or(old).is_some_and(TreeNode::is_directory) && path != "/" {
        path.push('/');
    }
    ChangedPath { change, path, old_size: file_size(old), new_size: file_size(new) }
}

/// Returns the tree of `state`, and the inode of `path` if it exists there.
fn open_tree<'v>(
    volume: &'v Volume,
    state: &State,
    path: &[Name],
) -> Result<(TreeView<'v>, Option<Ino>)> {
    if !state.is_current() {
        return state.open(volume, path);
    }

    // A cut is a consistent view that includes the writes to files that are still open.
    let view = volume.vfs.cut(Ino::ROOT).map_err(failed)?.view;
    let ino = view.resolve(Ino::ROOT, path).map_err(failed)?;
    Ok((view, ino))
}

impl Operation for CompareTrees {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<Differences> {
        let (names, _) = split_path(&self.path)?;
        let from = State::select(volume, &self.from)?;
        let to = State::select(volume, &self.to)?;
        let (old, old_top) = open_tree(volume, &from, &names)?;
        let (new, new_top) = open_tree(volume, &to, &names)?;
        if old_top.or(new_top).is_none() {
            return Err(not_found(format!("{} exists at neither time", path_of(&names))));
        }

        let mut differences =
            Differences { from: from.moment(), to: to.moment(), ..Differences::default() };
        let mut walk = Comparison::new(&old, old_top, &new, new_top).map_err(failed)?;
        let interruption = Interruption::of_client(volume, client);
        let mut done = 0u64;
        while let Some(step) = walk.step().map_err(failed)? {
            let Compared::Entry(pair) = step else { continue };
            done += 1;
            if done.is_multiple_of(PROGRESS_EVERY) {
                interruption.check("the comparison")?;
                progress(ProgressReport { what: "paths compared".into(), done, total: None });
            }

            if let Some(change) = change_of(&pair) {
                match change {
                    ChangeKind::Added => differences.added += 1,
                    ChangeKind::Removed => differences.removed += 1,
                    ChangeKind::Modified => differences.modified += 1,
                    ChangeKind::Attributes => differences.attributes += 1,
                }

                if differences.changes.len() < self.limit as usize {
                    let path = path_of(names.iter().chain(walk.names()));
                    differences.changes.push(changed_path(change, path, &pair));
                }
            }

            if pair.old.iter().chain(&pair.new).any(TreeNode::is_directory) {
                walk.enter(pair);
            }
        }

        Ok(differences)
    }
}
