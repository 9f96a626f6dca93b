//! Stores replication policies, and the pending tree walks that apply them.
//!
//! A user sets a policy on an inode, and it applies to everything below. Content records refer to
//! policies by number, and a table maps each number to its expression. After a change, a walk must
//! visit the affected files to update their records. The request for it is stored in the same
//! transaction as the change, so that a crash cannot lose it.

use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::types::Ino;
use cairnfs_base::types::macros::component;

use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::error::Result;
use crate::keys;
use crate::records::{InodeRecord, PolicyRecord, damaged, decode, encode};

/// The extended attribute of a snapshot's root that lists the rules of the directories above it.
const INHERITED_ATTRIBUTE: &[u8] = b"system.cairn.inherited";

fn policy_key(number: u32) -> Vec<u8> {
    [&[keys::POLICY], number.to_be_bytes().as_slice()].concat()
}

/// Requests a walk that applies the effective policy to a file, or to every file below a
/// directory.
pub(crate) fn request_walk(tx: &mut Tx<'_>, ino: Ino) {
    // Each request gets a fresh token, so that a walk that started earlier cannot complete it.
    let token = fastrand::u64(..);
    tx.inner.put(&keys::number(keys::WALK, ino.0), &encode(&token));
}

component! {
    /// The numbered policies, the rules on inodes, and the requests for walks.
    pub struct PolicyRows(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

impl PolicyRows {
    /// Returns every policy number with its expression.
    pub fn policy_expressions(&self) -> Result<Vec<(u32, String)>> {
        let rows = self.db.snapshot()?.below(&[keys::POLICY])?;
        let mut expressions = Vec::with_capacity(rows.len());
        for (key, value) in &rows {
            let number = key.get(keys::TABLE_LEN..).and_then(|bytes| bytes.try_into().ok());
            let number = number.ok_or_else(|| damaged(key, "invalid number"))?;
            let record: PolicyRecord = decode(key, value)?;
            expressions.push((u32::from_be_bytes(number), record.expression));
        }
        Ok(expressions)
    }

    /// Assigns `expression` to a policy number.
    pub fn keep_policy(&self, number: u32, expression: &str) -> Result<()> {
        let row = PolicyRecord { expression: expression.to_owned() };
        self.db.run(|tx| {
            tx.inner.put(&policy_key(number), &encode(&row));
            Ok(())
        })
    }

    /// Sets an inode's policy and requests a walk in the same transaction. An empty policy inherits
    /// from the parent.
    pub fn set_policy(&self, ino: Ino, text: &str) -> Result<InodeRecord> {
        self.db.run(|tx| {
            let before = tx.inode(ino)?;
            let inode = InodeRecord { policy: text.to_owned(), ..before.clone() };
            tx.delta.inode(Some(&before), Some(&inode));
            tx.put_inode(ino, &inode);
            request_walk(tx, ino);
            Ok(inode)
        })
    }

    /// Stores the rules that the root of a snapshot inherited in the tree, root first.
    pub fn set_inherited_rules(&self, top: Ino, rules: &[String]) -> Result<()> {
        debug_assert!(top.is_frozen(), "only a snapshot lacks its ancestors");
        let key = keys::under(keys::XATTR, top, INHERITED_ATTRIBUTE);
        self.db.run(|tx| {
            tx.inner.put(&key, rules.join(";").as_bytes());
            tx.marked.push(key.clone());
            Ok(())
        })
    }

    /// Returns what [`Self::set_inherited_rules`] has stored, or no rules.
    pub fn inherited_rules(&self, top: Ino) -> Result<Vec<String>> {
        let key = keys::under(keys::XATTR, top, INHERITED_ATTRIBUTE);
        let Some(value) = self.db.engine().get(&key)? else { return Ok(Vec::new()) };
        Ok(String::from_utf8_lossy(&value).split(';').map(str::to_owned).collect())
    }

    /// Calls [`request_walk`] in a transaction of its own.
    pub fn request_walk(&self, ino: Ino) -> Result<()> {
        self.db.run(|tx| {
            request_walk(tx, ino);
            Ok(())
        })
    }

    /// Returns the inode at which each pending walk starts, and the token for [`Self::walk_done`].
    pub fn walks_due(&self) -> Result<Vec<(Ino, u64)>> {
        let rows = self.db.snapshot()?.below(&[keys::WALK])?;
        let mut walks = Vec::with_capacity(rows.len());
        for (key, value) in &rows {
            let ino = keys::number_in(key).ok_or_else(|| damaged(key, "invalid inode number"))?;
            walks.push((Ino(ino), decode(key, value)?));
        }
        Ok(walks)
    }

    /// Marks a walk as finished. It stays pending if it was requested again since `token` was read.
    pub fn walk_done(&self, ino: Ino, token: u64) -> Result<()> {
        let key = keys::number(keys::WALK, ino.0);
        self.db.run(|tx| {
            if tx.get::<u64>(&key)? == Some(token) {
                tx.inner.delete(&key);
            }
            Ok(())
        })
    }

    /// Returns the fingerprint that was last passed to [`Self::note_policies`].
    pub fn noted_policies(&self) -> Result<Option<u64>> {
        self.db.row(keys::POLICIES)
    }

    /// Records that the configured policies with this `fingerprint` have been applied everywhere.
    /// This makes a checkpoint due, because the manifest includes the policies.
    pub fn note_policies(&self, fingerprint: u64) -> Result<()> {
        self.db.run(|tx| {
            tx.inner.put(keys::POLICIES, &encode(&fingerprint));
            // Marking any row as changed makes a checkpoint due.
            tx.marked.push(keys::inode(Ino::ROOT));
            Ok(())
        })
    }

    /// Visits the inodes that have their own policy. It scans the whole inode table.
    pub fn each_policy(&self, visit: &mut dyn FnMut(Ino, &str) -> ControlFlow<()>) -> Result<()> {
        self.each_inode(&mut |ino, inode| {
            if inode.policy.is_empty() {
                ControlFlow::Continue(())
            } else {
                visit(ino, &inode.policy)
            }
        })
    }

    /// Visits every inode of one snapshot of the metadata, in the order of their numbers.
    pub fn each_inode(
        &self,
        visit: &mut dyn FnMut(Ino, &InodeRecord) -> ControlFlow<()>,
    ) -> Result<()> {
        self.db.snapshot()?.try_scan(&[keys::INODE], &[keys::INODE + 1], |key, value| {
            Ok(visit(Ino(keys::number_in(key).unwrap_or_default()), &decode(key, value)?))
        })
    }
}
