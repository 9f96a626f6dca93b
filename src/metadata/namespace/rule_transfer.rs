//! Changes the policy rule and the keep mark of an inode as a part of its rename.
//!
//! A *keep mark* makes this machine's cache keep a file. Marks and rules are stored by inode, but
//! users attach them to a name, which an editor gives to a new inode with every save. The VFS
//! decides on a [`RuleTransfer`], and this module stores its effect.

use cairnfs_base::types::{FileKind, Ino};
use serde::{Deserialize, Serialize};

use super::xattrs::has_any_xattr;
use crate::catalog::notes::{Note, read_note, write_note};
use crate::catalog::policies::request_walk;
use crate::database::Tx;
use crate::error::Result;
use crate::keys;
use crate::records::{InodeRecord, damaged};

/// The extended attribute that holds a [`TrashNote`].
const TRASH_ATTRIBUTE: &[u8] = b"system.cairn.trashed";

/// A file whose name has passed to another one.
#[derive(Debug, Clone)]
pub struct Predecessor {
    pub ino: Ino,
    /// Its rule, which may be empty.
    pub rule: String,
}

/// The record that an inode has a rule only because it is in a desktop's trash.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TrashNote {
    /// The directory that it was in.
    pub directory: u64,
    /// The rule that it had there, which may be empty.
    pub own_rule: String,
    /// The rule that preserves its policy in the trash.
    pub trash_rule: String,
}

impl TrashNote {
    pub(super) fn key(ino: Ino) -> Vec<u8> {
        keys::under(keys::XATTR, ino, TRASH_ATTRIBUTE)
    }

    pub(super) fn decode(key: &[u8], json: &[u8]) -> Result<Self> {
        serde_json::from_slice(json).map_err(|error| damaged(key, error.to_string()))
    }
}

/// What happens to the rule of an inode that is renamed.
#[derive(Debug, Clone)]
pub enum RuleTransfer {
    /// The inode is a new version of this file. It gets its keep mark, and its rule unless it has
    /// one itself.
    Inherit(Predecessor),
    /// The inode gets the note and its `trash_rule`.
    EnterTrash(TrashNote),
    /// The inode loses its note, and gets this rule.
    LeaveTrash { rule: String },
}

impl RuleTransfer {
    /// Applies the transfer to `ino`, and requests a policy walk if its rule changes.
    pub(super) fn apply(&self, tx: &mut Tx<'_>, ino: Ino) -> Result<()> {
        let mut inode = tx.inode(ino)?;
        match self {
            Self::Inherit(predecessor) => {
                if inode.kind != FileKind::File {
                    return Ok(());
                }
                pass_keep_mark(tx, predecessor.ino, ino)?;
                if !predecessor.passes_rule_to(&inode) {
                    return Ok(());
                }
                inode.policy.clone_from(&predecessor.rule);
            }
            Self::EnterTrash(note) => {
                let key = TrashNote::key(ino);
                let json =
                    serde_json::to_vec(note).map_err(|error| damaged(&key, error.to_string()))?;
                tx.inner.put(&key, &json);
                tx.marked.push(key);
                inode.has_xattrs = true;
                inode.policy.clone_from(&note.trash_rule);
            }
            Self::LeaveTrash { rule } => {
                tx.remove(TrashNote::key(ino));
                inode.has_xattrs = has_any_xattr(tx, ino)?;
                inode.policy.clone_from(rule);
            }
        }

        tx.put_inode(ino, &inode);
        request_walk(tx, ino);
        Ok(())
    }
}

impl Predecessor {
    /// A file with further names gets no rule, because that would apply to those names too.
    fn passes_rule_to(&self, heir: &InodeRecord) -> bool {
        !self.rule.is_empty() && heir.policy.is_empty() && heir.nlink == 1
    }
}

/// Marks `heir` as kept if `predecessor` is. Files that have lost their last name leave the list.
fn pass_keep_mark(tx: &mut Tx<'_>, predecessor: Ino, heir: Ino) -> Result<()> {
    let kept: Vec<Ino> = read_note(tx, &Note::KeptPaths)?.unwrap_or_default();
    if !kept.contains(&predecessor) {
        return Ok(());
    }

    let mut remaining = vec![heir];
    for ino in kept.into_iter().filter(|ino| *ino != heir) {
        if tx.get::<InodeRecord>(&keys::inode(ino))?.is_some_and(|inode| inode.nlink > 0) {
            remaining.push(ino);
        }
    }
    write_note(tx, &Note::KeptPaths, &remaining)
}
