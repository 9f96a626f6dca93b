//! `cairn versions`: the states that a path had at the restore points and snapshots.
//!
//! The path is looked up in each earlier state of the tree, and then in the current one. A run of
//! states in which it did not change is listed as one version.

use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, not_found};
use cairnfs_base::types::input::time::rfc3339;
use cairnfs_base::types::{FileKind, Name};
use cairnfs_metadata::{Availability, TreeNode};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::operations::restore_points::{ListVersions, PathVersion, Versions};

use super::select::{State, path_of};
use super::sources::VolumeSources;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<ListVersions>()];

/// A path in one state of the tree.
pub(super) struct PathState {
    pub state: State,
    /// `None` if the path did not exist then.
    pub node: Option<TreeNode>,
}

/// Looks a path up in each earlier state that covers it, oldest first.
pub(super) fn history(volume: &Volume, names: &[Name]) -> Result<Vec<PathState>> {
    let mut path_states = Vec::new();
    for state in State::earlier(volume)? {
        match node_in(volume, &state, names) {
            Ok(node) => path_states.push(PathState { state, node }),
            // The state does not cover the path, or has just been removed.
            Err(failure) if failure.code == ErrorCode::NotFound => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(path_states)
}

fn node_in(volume: &Volume, state: &State, names: &[Name]) -> Result<Option<TreeNode>> {
    let (view, ino) = state.open(volume, names)?;
    ino.map(|ino| TreeNode::load(&view, ino)).transpose().map_err(failed)
}

/// Returns the error for a path that no restore point has.
pub(super) fn never_existed(names: &[Name]) -> Error {
    let problem =
        format!("{} does not exist, and is in no restore point or snapshot", path_of(names));
    not_found(problem).with_hint("a file that lived only briefly may be in `cairn trash ls`")
}

/// Returns whether a path is unchanged between two states. A directory always counts as changed,
/// because its entries are not compared.
fn is_same_version(older: Option<&TreeNode>, newer: Option<&TreeNode>) -> bool {
    match (older, newer) {
        (Some(older), Some(newer)) => {
            !older.is_directory() && older.has_content_of(newer) && older.has_attributes_of(newer)
        }
        (older, newer) => older.is_none() && newer.is_none(),
    }
}

fn describe(volume: &Volume, state: &State, node: Option<&TreeNode>) -> Result<PathVersion> {
    let inode = node.map(|node| &node.inode);
    let root = inode.and_then(|inode| inode.content);
    let sources = VolumeSources::as_known(volume);
    let availability = root.map(|root| volume.namespace.deltas.availability(&root, &sources));
    let is_lost = availability.transpose().map_err(failed)? == Some(Availability::Lost);
    Ok(PathVersion {
        at: state.moment(),
        kind: inode.map_or("deleted", |inode| inode.kind.as_str()).to_owned(),
        size: inode.filter(|inode| inode.kind == FileKind::File).map(|inode| inode.size),
        modified: inode.map(|inode| rfc3339(inode.mtime)),
        cid: root.map(|root| root.to_string()),
        restorable: inode.is_some() && !is_lost,
        incomplete: state.is_incomplete() && node.is_some_and(TreeNode::is_directory),
    })
}

impl Operation for ListVersions {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Versions> {
        let (names, _) = split_path(&self.path)?;
        let mut states = history(volume, &names)?;
        let current = State::current(volume);
        let current_node = node_in(volume, &current, &names)?;
        states.push(PathState { state: current, node: current_node });

        let Some(first_existing) = states.iter().position(|path| path.node.is_some()) else {
            return Err(never_existed(&names));
        };
        let states = &states[first_existing..];

        // Of consecutive states with the same version, only the last is listed.
        let mut versions = Vec::new();
        for (position, PathState { state, node }) in states.iter().enumerate() {
            let next = states.get(position + 1);
            if !next.is_some_and(|next| is_same_version(node.as_ref(), next.node.as_ref())) {
                versions.push(describe(volume, state, node.as_ref())?);
            }
        }

        let interval_s = volume.restore_points.interval().unwrap_or_default().as_secs();
        Ok(Versions { path: path_of(&names), versions, interval_s })
    }
}
