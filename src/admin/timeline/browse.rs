//! Lists the earlier states of the volume, and the entries that a directory had in one of them.

use std::collections::BTreeMap;

use cairnfs_archive::backup::keys::Credentials;
use cairnfs_archive::copy::node::Node;
use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::time::rfc3339;
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{MetadataError, TreeView};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::operations::files::{FileOrder, SortBy};
use cairnfs_volume::protocol::operations::past::{
    BrowsePast, ListMoments, PastDirectory, PastEntry, ResolveTime,
};
use cairnfs_volume::protocol::operations::restore_points::Moment;

use super::open::Timeline;
use super::select::{select_in_volume, selector_for};
use super::state::{State, is_hidden, joined};
use crate::files::sorted::SortKey;
use crate::operation::{Context, Operation, Registered, register};
use crate::pin::cursor::cursor_error;
use crate::restore::effect::effect_of;

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<ListMoments>(), register::<ResolveTime>(), register::<BrowsePast>()];

const NAME_ORDER: FileOrder = FileOrder { by: SortBy::Name, descending: false };

impl Operation for ListMoments {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Vec<Moment>> {
        let (names, _) = split_path(&self.path)?;
        let states = State::in_volume(volume)?;
        Ok(states.iter().filter(|state| state.scope(&names).is_some()).map(State::moment).collect())
    }
}

impl Operation for ResolveTime {
    fn run(self, Context { volume, client, .. }: Context<'_>) -> Result<String> {
        let no_keys = Credentials::default();
        Timeline::with(volume, client, &no_keys, |timeline| selector_for(timeline, self.time))
    }
}

/// Loads the node at the path whose components are `names`, if `view` has one.
pub(super) fn node_at(view: &TreeView<'_>, names: &[Name]) -> Result<Option<Node>, MetadataError> {
    view.resolve(Ino::ROOT, names)?.map(|ino| Node::load(view, ino)).transpose()
}

/// Describes `old`, which was at the path `names`, in comparison with the `current` tree.
pub(super) fn describe(
    volume: &Volume,
    current: &TreeView<'_>,
    names: &[Name],
    old: &Node,
) -> Result<PastEntry, MetadataError> {
    Ok(PastEntry {
        path: joined(names),
        kind: old.kind,
        size: old.size(),
        modified: rfc3339(old.mtime.unwrap_or_default()),
        effect: effect_of(volume, old, node_at(current, names)?.as_ref())?,
    })
}

/// Returns the first `limit` entries that follow `after`, in the order of the file browser:
/// directories first, and then by name. The stored order differs, so the whole directory is read.
fn first_entries(
    view: &TreeView<'_>,
    directory: Ino,
    after: Option<&SortKey>,
    limit: usize,
) -> Result<BTreeMap<SortKey, (Name, Ino)>, MetadataError> {
    let mut entries = BTreeMap::new();
    let mut last_name = None;
    loop {
        let page = view.dentries_after(directory, last_name.as_ref())?;
        let Some((name, _)) = page.last() else { return Ok(entries) };
        last_name = Some(name.clone());
        for (name, entry) in page {
            let is_file = entry.kind != FileKind::Directory;
            let key = SortKey::new(NAME_ORDER, is_file, 0, name.as_bytes().to_vec());
            if !is_hidden(name.as_bytes()) && after.is_none_or(|after| key > *after) {
                entries.insert(key, (name, entry.ino));
            }
            if entries.len() > limit {
                entries.pop_last();
            }
        }
    }
}

impl Operation for BrowsePast {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<PastDirectory> {
        let (names, _) = split_path(&self.path)?;
        let after = match &self.after {
            Some(cursor) => {
                Some(SortKey::from_cursor(NAME_ORDER, cursor).ok_or_else(cursor_error)?)
            }
            None => None,
        };

        let state = select_in_volume(volume, &names, self.at.as_deref())?;
        let (view, top) = state.view_of(volume, &names)?;
        let current = volume.namespace.views.now()?;
        let current_top = node_at(&current, &names)?;
        let mut directory = PastDirectory {
            at: state.moment(),
            shown_at: None,
            exists_now: current_top.is_some_and(|node| node.is_directory()),
            top_depth: names.len() - state.scope(&names).map_or(0, <[Name]>::len),
            entries: Vec::new(),
            next: None,
        };

        let Some(top) = top else { return Ok(directory) };
        if view.inode(top)?.kind != FileKind::Directory {
            return Ok(directory);
        }
        directory.shown_at = Some(state.browsable_path(&names));
        let limit = usize::from(self.limit.max(1));
        // One entry beyond the limit shows whether another page follows.
        let mut page = first_entries(&view, top, after.as_ref(), limit + 1)?;
        if page.len() > limit {
            page.pop_last();
            directory.next = page.keys().next_back().map(SortKey::to_cursor);
        }

        for (name, ino) in page.into_values() {
            let old = Node::load(&view, ino)?;
            let path: Vec<Name> = names.iter().cloned().chain([name]).collect();
            directory.entries.push(describe(volume, &current, &path, &old)?);
        }
        Ok(directory)
    }
}
