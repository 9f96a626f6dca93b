//! Decides whether a file with a lost DAG node stops a garbage collection pass.
//!
//! Without the node, a pass cannot tell which blocks belong to the file, and would delete all that
//! remains of it. Such a file therefore stops the pass until the user restores or deletes it. An
//! earlier version of a file, which only restore points have, does not stop the pass.

use std::collections::HashSet;
use std::ops::ControlFlow;

use crate::metadata::{MetadataError, Namespace};
use crate::types::{Cid, Ino, printable_path};

/// Maximum number of files that the message names.
const MAX_PATHS: usize = 5;

/// Returns the message with which a pass is refused, or `None` if no file or snapshot has one of
/// the `lost` contents.
pub(super) fn refusal_reason(
    namespace: &Namespace,
    lost: &HashSet<Cid>,
) -> Result<Option<String>, MetadataError> {
    if lost.is_empty() {
        return Ok(None);
    }

    let mut paths = Vec::new();
    for top in [Ino::ROOT, Ino::SNAPSHOTS] {
        namespace.each_name(top, &mut |parent, name, entry| {
            if paths.len() == MAX_PATHS {
                return Ok(ControlFlow::Break(()));
            }
            if namespace.inode(entry.ino)?.content.is_some_and(|root| lost.contains(&root)) {
                let parent = namespace.path_of(parent)?.unwrap_or_default();
                let parent = parent.strip_suffix(b"/").unwrap_or(&parent);
                paths.push(printable_path(&[parent, b"/", name.as_bytes()].concat()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }

    if paths.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "no backend has the list of the blocks of {}; bring back one that does, restore the \
         file, or delete it and the snapshots that have it",
        paths.join(", ")
    )))
}
