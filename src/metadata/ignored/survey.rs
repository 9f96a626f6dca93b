//! Counts the files that each of a set of rules selects, without changing anything.

use std::collections::HashMap;

use cairnfs_base::types::{FileKind, Ino};
use serde::{Deserialize, Serialize};

use super::rules::RuleSet;
use crate::engine::traits::Engine;
use crate::error::Result;
use crate::namespace::view::TreeView;
use crate::records::InodeRecord;

/// A number of regular files, and their total size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileTally {
    pub files: u64,
    pub bytes: u64,
}

impl FileTally {
    pub(super) fn add(&mut self, inode: &InodeRecord) {
        if inode.kind == FileKind::File {
            self.files += 1;
            self.bytes += inode.size;
        }
    }
}

/// The files that one rule selects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Selection {
    pub all: FileTally,
    /// Those that are protected at present.
    pub protected: FileTally,
}

/// Returns the selection of each rule. A file counts for the rule that matches the highest name in
/// its path, and only if all of its names are selected.
pub(super) fn survey(
    engine: &dyn Engine,
    view: &TreeView<'_>,
    rules: &RuleSet,
) -> Result<Vec<Selection>> {
    let mut selections = vec![Selection::default(); rules.rules().len()];
    let mut selected_links: HashMap<Ino, u32> = HashMap::new();
    let mut pending =
        if selections.is_empty() { Vec::new() } else { vec![(Ino::ROOT, None, None)] };
    while let Some((directory, inherited, after)) = pending.pop() {
        let page = view.dentries_after(directory, after.as_ref())?;
        pending.extend(page.last().map(|(name, _)| (directory, inherited, Some(name.clone()))));

        for (name, entry) in page {
            let rule = match inherited {
                Some(rule) => Some(rule),
                None => rules.matching_rule(engine, directory, &name, entry.kind)?,
            };
            if entry.kind == FileKind::Directory {
                rules.note_directory(entry.ino, directory, &name);
                pending.push((entry.ino, rule, None));
                continue;
            }
            let Some(rule) = rule else { continue };

            let inode = view.inode(entry.ino)?;
            if inode.nlink > 1 {
                let links = selected_links.entry(entry.ino).or_default();
                *links += 1;
                if *links < inode.nlink {
                    continue;
                }
                selected_links.remove(&entry.ino);
            }
            selections[rule].all.add(&inode);
            if !inode.is_ignored {
                selections[rule].protected.add(&inode);
            }
        }
    }
    Ok(selections)
}
