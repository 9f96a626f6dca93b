//! Tracks the earlier contents of a file that lagging backends still have as their newest version.
//!
//! If a recovery cannot find a file's present content, it uses a *fallback*: an earlier content
//! that did reach a backend. The newest fallback is [`InodeRecord::former`], which is replaced as
//! soon as any backend has a newer content. Another backend may have only the content that was
//! replaced, so that content is then listed in a separate row. The row is deleted once the present
//! content is stored wherever its policy requires.
//!
//! These rows are extended attributes of inode 0, so checkpoints include them.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{BackendId, Cid, Ino};
use serde::{Deserialize, Serialize};

use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::Result;
use crate::keys;
use crate::records::{ContentRecord, InodeRecord, Stored, decode};
use crate::restore_points::records::{VERSIONS, Version};

/// The key prefix of a [`FallbackRow`]. The file's inode number follows it.
const FALLBACKS: &[u8] = b"X\0\0\0\0\0\0\0\0f";
/// Rows examined per transaction.
const ROWS_PER_TRANSACTION: usize = 512;

/// The older fallbacks of one file, newest first. Each is on a backend that has none of the newer
/// ones.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FallbackRow(Vec<Cid>);

impl Stored for FallbackRow {}

/// A [`FallbackRow`] that a sweep has found to be no longer needed.
struct ObsoleteRow {
    key: Vec<u8>,
    inode_key: Vec<u8>,
    /// The file's content at the time of that finding.
    content: Option<Cid>,
}

fn fallback_key(ino: Ino) -> Vec<u8> {
    [FALLBACKS, &ino.0.to_be_bytes()].concat()
}

/// Returns a file's fallbacks from before [`InodeRecord::former`], newest first.
pub(crate) fn fallbacks_in(rows: &dyn Reader, ino: Ino) -> Result<Vec<Cid>> {
    let key = fallback_key(ino);
    let row = rows.get(&key)?.map(|value| decode::<FallbackRow>(&key, &value)).transpose()?;
    let FallbackRow(roots) = row.unwrap_or_default();
    Ok(roots)
}

/// Returns the backends that have a good copy of `root`. The local store does not count.
fn backends_with(tx: &Tx<'_>, root: &Cid) -> Result<BTreeSet<BackendId>> {
    let record: Option<ContentRecord> = tx.get(&keys::of_cid(keys::CONTENT, root))?;
    let copies = record.iter().flat_map(ContentRecord::good_copies);
    Ok(copies.map(|copy| copy.backend.clone()).filter(|id| !id.is_local()).collect())
}

/// Stores the previous fallbacks of the file `ino` that some backend still depends on. It must be
/// called when `former` becomes the file's newest fallback.
///
/// `earlier_ino` and `earlier` are the number and the last record of the file whose history `ino`
/// continues. That is the file itself, or one that it replaces by rename.
pub(crate) fn keep_displaced(
    tx: &mut Tx<'_>,
    ino: Ino,
    former: &Cid,
    earlier_ino: Ino,
    earlier: &InodeRecord,
) -> Result<()> {
    let Some(displaced) = earlier.former else { return Ok(()) };
    let FallbackRow(listed) = tx.get(&fallback_key(earlier_ino))?.unwrap_or_default();

    // Going from the newest to the oldest, keep a content only if it is on a backend that has none
    // of the newer ones.
    let mut covered_backends = backends_with(tx, former)?;
    let mut kept = Vec::new();
    for root in [displaced].iter().chain(&listed) {
        let holders = backends_with(tx, root)?;
        if !holders.is_subset(&covered_backends) {
            kept.push(*root);
            covered_backends.extend(holders);
        }
    }

    // After a rename, the row moves to the new inode. Otherwise, it is written only if it differs.
    let is_rename = ino != earlier_ino;
    if !listed.is_empty() && (is_rename || kept.is_empty()) {
        tx.remove(fallback_key(earlier_ino));
    }
    if !kept.is_empty() && (is_rename || kept != listed) {
        tx.put(fallback_key(ino), &FallbackRow(kept));
    }
    Ok(())
}

component! {
    /// The contents that a recovery can fall back on.
    pub struct Fallbacks(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

impl Fallbacks {
    /// Returns the contents that a file had before its [`InodeRecord::former`] one: those in its
    /// [`FallbackRow`], followed by those in restore points. Each group has the newest first.
    pub fn earlier_contents(&self, ino: Ino) -> Result<Vec<Cid>> {
        let rows = self.db.snapshot()?;
        let mut roots = fallbacks_in(rows.as_ref(), ino)?;

        // Restore points keep earlier versions of the inode's row.
        let inode_key = keys::inode(ino);
        let versions = rows.below(&[VERSIONS, &inode_key, &[0]].concat())?;
        for (key, value) in versions.iter().rev() {
            roots.extend(Version::decode(key, value)?.content(&inode_key));
        }
        Ok(roots)
    }

    /// Deletes the rows that are no longer needed. `is_waiting` says whether a content is still
    /// waiting to be replicated; only a file with such a content needs its row.
    pub fn sweep(&self, is_waiting: &dyn Fn(&Cid) -> Result<bool>) -> Result<()> {
        let end = keys::end_of(FALLBACKS);
        let mut start = FALLBACKS.to_vec();
        loop {
            let page = self.db.snapshot()?.key_page(&start, &end, ROWS_PER_TRANSACTION)?;
            let Some(last) = page.last() else { return Ok(()) };
            start = keys::successor(last);

            // `is_waiting` belongs to another layer, so it does not run inside the transaction.
            let obsolete = self.find_obsolete(page, is_waiting)?;
            if !obsolete.is_empty() {
                self.delete_obsolete(&obsolete)?;
            }
        }
    }

    /// Returns those of `row_keys` whose file is gone, or has no content that is still waiting.
    fn find_obsolete(
        &self,
        row_keys: Vec<Vec<u8>>,
        is_waiting: &dyn Fn(&Cid) -> Result<bool>,
    ) -> Result<Vec<ObsoleteRow>> {
        let mut obsolete = Vec::new();
        for key in row_keys {
            let inode_key = [&[keys::INODE], &key[FALLBACKS.len()..]].concat();
            let inode = self.db.row::<InodeRecord>(&inode_key)?;
            let content = inode.and_then(|inode| inode.content);
            let is_needed = match &content {
                Some(root) => is_waiting(root)?,
                None => false,
            };
            if !is_needed {
                obsolete.push(ObsoleteRow { key, inode_key, content });
            }
        }
        Ok(obsolete)
    }

    fn delete_obsolete(&self, obsolete: &[ObsoleteRow]) -> Result<()> {
        self.db.run(|tx| {
            for ObsoleteRow { key, inode_key, content } in obsolete {
                // A file whose content has changed meanwhile may need its row again.
                let inode = tx.get::<InodeRecord>(inode_key)?;
                if inode.and_then(|inode| inode.content) == *content {
                    tx.remove(key.clone());
                }
            }
            Ok(())
        })
    }
}
