//! Rolls back files whose latest content was never uploaded from the lost disk.
//!
//! When writes do not wait for replicas, a checkpoint can reach a backend before the data that it
//! references. Such a file is rolled back to its last replicated content, which its inode records
//! in [`InodeRecord::former`].

use std::collections::HashSet;
use std::ops::ControlFlow;

use crate::content::inline_block;
use crate::metadata::{ContentCommit, ContentRecord, InodeRecord, MetadataError, Namespace};
use crate::replication::error::ReplicationError;
use crate::types::{Cid, Ino, Name, cid};

/// Maximum number of files listed by path.
const MAX_LISTED_PATHS: usize = 100;

/// A count of files with a sample of their paths, for reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NamedFiles {
    /// Total number of files.
    pub count: u64,
    /// Paths of the first 100 files, from the root of the volume.
    pub paths: Vec<String>,
}

/// The files whose latest content is on no known backend.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unsent {
    /// Files that were rolled back to their previous content.
    pub earlier: NamedFiles,
    /// Files with no previous content available. They are unreadable unless another backend turns
    /// out to hold their data.
    pub missing: NamedFiles,
}

/// Rolls back every file whose content is in `lost`.
pub(crate) fn roll_back(
    namespace: &Namespace,
    lost: &HashSet<Cid>,
) -> Result<Unsent, ReplicationError> {
    let mut unsent = Unsent::default();
    if lost.is_empty() {
        return Ok(unsent);
    }
    let mut seen = HashSet::new();
    namespace.each_name(Ino::ROOT, &mut |parent, name, dentry| {
        let inode = match namespace.inode(dentry.ino) {
            Err(MetadataError::NotFound) => return Ok(ControlFlow::Continue(())),
            other => other?,
        };
        if inode.content.is_some_and(|root| lost.contains(&root)) && seen.insert(dentry.ino) {
            let back = replace(namespace, dentry.ino, &inode)?;
            let list = if back { &mut unsent.earlier } else { &mut unsent.missing };
            list.add(namespace, parent, name)?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(unsent)
}

/// Restores a file's previous content. Returns whether that succeeded.
fn replace(namespace: &Namespace, ino: Ino, inode: &InodeRecord) -> Result<bool, MetadataError> {
    let former = inode.former.filter(|root| *root != cid::of_nothing());
    let known = match (former, inode.former, inode.content) {
        (Some(root), ..) => namespace
            .content(&root)?
            .filter(|known| known.is_elsewhere() || inline_block(&root).is_some()),
        // The file was last acknowledged as empty.
        (None, Some(_), Some(lost)) => {
            namespace.content(&lost)?.map(|record| ContentRecord { size: 0, holes: 0, ..record })
        }
        _ => None,
    };
    let Some(record) = known else { return Ok(false) };
    let commit = ContentCommit {
        ino,
        version: inode.version,
        root: former,
        size: record.size,
        record,
        shared: false,
        enqueue: true,
        mtime: inode.mtime,
    };
    match namespace.commit_contents(&[commit]) {
        Ok(done) => Ok(done == [true]),
        // The previous content is larger and exceeds the quota.
        Err(MetadataError::QuotaExceeded(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

impl NamedFiles {
    fn add(
        &mut self,
        namespace: &Namespace,
        parent: Ino,
        name: &Name,
    ) -> Result<(), MetadataError> {
        self.count += 1;
        if self.paths.len() < MAX_LISTED_PATHS {
            let mut path = namespace.path_of(parent)?.unwrap_or_default();
            if path.last() != Some(&b'/') {
                path.push(b'/');
            }
            path.extend_from_slice(name.as_bytes());
            self.paths.push(String::from_utf8_lossy(&path).into_owned());
        }
        Ok(())
    }
}
