//! Files whose last content had not left the lost disk.
//!
//! A checkpoint may be at a backend before the contents that it names: where nobody waits
//! for copies, each goes when it can. A file whose content is nowhere gets the last one back
//! that a backend has, which its inode names ([`InodeRecord::former`]).

use std::collections::HashSet;
use std::ops::ControlFlow;

use crate::content::inline_block;
use crate::metadata::{ContentCommit, ContentRecord, InodeRecord, MetadataError, Namespace};
use crate::replication::error::ReplicationError;
use crate::types::{Cid, Ino, Name, cid};

/// Paths that are kept of many.
const MAX_LISTED_PATHS: usize = 100;

/// Some files, for people.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NamedFiles {
    /// How many.
    pub count: u64,
    /// The first hundred, as paths from the root of the volume.
    pub paths: Vec<String>,
}

/// What became of files whose last content no known place has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unsent {
    /// They have the content before it.
    pub earlier: NamedFiles,
    /// There was none before, or it is nowhere, too: they cannot be read unless another
    /// backend turns out to have them.
    pub missing: NamedFiles,
}

/// Gives files back what they had before, where their content is one of `lost`.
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

/// Whether the file has its former content now.
fn replace(namespace: &Namespace, ino: Ino, inode: &InodeRecord) -> Result<bool, MetadataError> {
    let former = inode.former.filter(|root| *root != cid::of_nothing());
    let known = match (former, inode.former, inode.content) {
        (Some(root), ..) => namespace
            .content(&root)?
            .filter(|known| known.is_elsewhere() || inline_block(&root).is_some()),
        // It was acknowledged as an empty file.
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
        // The newer one was smaller, and there is no room for this one.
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
