//! `cairn trash restore`, by CID or by last known path. Neither replaces an existing entry.

use cairnfs_archive::copy::node::Node;
use cairnfs_archive::copy::rules::NewerNames;
use cairnfs_base::types::FileKind;
use cairnfs_base::types::error::{Result, damaged, not_found, usage};
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::operations::gc::{
    RestoreTrash, RestoreTrashPath, RestoredFile, RestoredFiles,
};

use super::list::parse_cid;
use super::tree::{TrashTree, find_restorable, stored_content};
use crate::operation::{Context, Operation, Registered, register};
use crate::pin::select::stored_cid_version;
use crate::restore::earlier::Earlier;
use crate::restore::{Destination, restore};
use crate::timeline::open::Timeline;
use crate::timeline::trail::trash_state;

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<RestoreTrash>(), register::<RestoreTrashPath>()];

impl Operation for RestoreTrash {
    fn run(self, context: Context<'_>) -> Result<RestoredFile> {
        let volume = context.volume;
        let root = stored_cid_version(volume, parse_cid(&self.cid)?)?;
        let record = find_restorable(volume, &root)?.ok_or_else(|| {
            not_found(format!(
                "{root} is unknown or was already collected; `cairn trash ls` lists what can be restored"
            ))
        })?;

        // Nothing is known about the file, so only its new owner may read it.
        let content = Some(stored_content(volume, root, &record));
        let node = Node { mode: Some(0o600), content, ..Node::of_kind(FileKind::File) };
        let (names, path) = split_path(&self.path)?;
        let state = trash_state(TrashTree::empty());
        let restored = Timeline::without_backups(volume, |timeline| {
            let earlier = Earlier::without_path(timeline.open(&state)?, node);
            restore(context, &earlier, &Destination::new_path(&names))
        })?;

        if let Some(cause) = restored.first_cause {
            return Err(damaged(format!("{path}: {root} is no longer complete: {cause}")));
        }
        let copies_elsewhere = record.good_copies().count();
        Ok(RestoredFile { path, cid: root.to_string(), size: record.size, copies_elsewhere })
    }
}

impl Operation for RestoreTrashPath {
    fn run(self, context: Context<'_>) -> Result<RestoredFiles> {
        let volume = context.volume;
        let (top, source) = split_path(&self.path)?;
        let (names, path) = split_path(self.to.as_ref().unwrap_or(&self.path))?;
        let _gc_pause = volume.store.hold();
        let tree = TrashTree::below(volume, &top)?;
        let is_empty = tree.is_empty();
        let state = trash_state(tree);

        let destination = Destination {
            names: &names,
            is_elsewhere: names != top,
            is_new: false,
            newer: NewerNames::Keep,
            only_deleted: true,
            changed_before: None,
        };
        let restored = Timeline::without_backups(volume, |timeline| {
            let earlier = Earlier::find(timeline.open(&state)?, &top)?.filter(|_| !is_empty);
            let earlier = earlier.ok_or_else(|| {
                let problem =
                    format!("the trash has no file whose last known path is at or below {source}");
                not_found(problem).with_hint("`cairn find NAME` searches all earlier names")
            })?;
            restore(context, &earlier, &destination)
        })?;

        if restored.files + restored.directories + restored.lost_files == 0 {
            let problem =
                format!("nothing was restored, because {path} exists and is not replaced");
            return Err(usage(problem).with_hint("add a new path as the destination"));
        }
        Ok(RestoredFiles {
            path,
            files: restored.files,
            bytes: restored.bytes,
            existing: restored.existing,
            directories: restored.directories,
            skipped_files: restored.lost_files,
            skipped: restored
                .lost
                .iter()
                .map(|path| path.trim_start_matches('/').to_owned())
                .collect(),
            first_cause: restored.first_cause,
        })
    }
}
