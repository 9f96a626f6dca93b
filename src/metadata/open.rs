//! Opens the metadata of a volume: loads the counters, creates the root directory in an empty
//! engine, and upgrades older formats.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::catalog::coverage::Coverage;
use super::catalog::stats::{Stats, StatsDelta};
use super::checkpoint::dirty_marks;
use super::database::{CommitState, MARK_CACHE_SLOTS, Namespace};
use super::engine::traits::Engine;
use super::error::MetadataError;
use super::events::unsealed;
use super::keys;
use super::namespace::entries::{NewNode, new_inode};
use super::namespace::quota::ledger::Quotas;
use super::records::{decode, encode};
use crate::types::{FileKind, Ino, Timestamp};

/// The format of the keys and records of a volume. 2: `holes` in inodes and
/// contents, runs of whole leaves in staged bitmaps. 3: policies and times of
/// contents, rows of backends. 4: severity, backend and count of events, which stay
/// until a file has them. 5: indexes of pins. 6: what waits is ordered by verified
/// copies. 7: copies are counted by state. 8: snapshots, and an index of pins by
/// backend. 9: `former` in inodes. 10: indexes of pins by size and by age. 11: small files
/// that were synced lie in their staged records. 12: so do small appends. Indexes and
/// counters are made when a tree of an earlier format is opened; rows of earlier formats
/// are read as they are.
pub(super) const FORMAT: u32 = 12;

impl Namespace {
    /// Opens the tree; makes the root directory in an empty engine.
    ///
    /// # Errors
    /// `TooNew` for a newer format; `Damaged`; `Storage`.
    pub fn open(engine: Arc<dyn Engine>, now: Timestamp) -> Result<Self, MetadataError> {
        let format = match engine.get(keys::FORMAT)? {
            Some(value) => decode::<u32>(keys::FORMAT, &value)?,
            None => 0,
        };
        if format > FORMAT {
            return Err(MetadataError::TooNew { found: format, supported: FORMAT });
        }
        let stats = match engine.get(keys::STATS)? {
            Some(value) => decode(keys::STATS, &value)?,
            None => Stats::default(),
        };
        let next = match engine.get(keys::NEXT_INO)? {
            Some(value) => decode(keys::NEXT_INO, &value)?,
            None => Ino::ROOT.0 + 1,
        };
        let number = |key: &[u8]| engine.get(key)?.map_or(Ok(0), |value| decode(key, &value));
        let (marks_taken, events_taken) = (number(keys::MARKS_TAKEN)?, number(keys::EVENTS_TAKEN)?);
        // Before format 4 an event's row went when a checkpoint had it.
        let legacy_sealed = if format < 4 { events_taken } else { 0 };
        let events_sealed = number(keys::EVENTS_SEALED)?.max(legacy_sealed).max(1);
        let last_epoch = dirty_marks::last_epoch(engine.as_ref(), marks_taken)?;
        let (event, event_rows) =
            unsealed::scan_unsealed(engine.as_ref(), events_sealed, events_taken)?;
        let commit_state = CommitState {
            coverage: Coverage::default(),
            stats,
            epoch: last_epoch + 1,
            marked: vec![(0, 0); MARK_CACHE_SLOTS],
            marks_taken,
            event,
            events_taken,
            events_sealed,
            event_rows,
            released: 0,
        };
        let tree = Self {
            engine,
            commit_state: Mutex::new(commit_state),
            commits: AtomicU64::new(0),
            numbers: Mutex::new(next..next),
            quotas: Quotas::default(),
            snapshots: Mutex::default(),
            strictest: OnceLock::new(),
        };
        if format == 0 {
            tree.initialise(now)?;
        } else if format < FORMAT {
            // With a million pins that takes a while.
            let counted =
                if format < 10 { tree.build_pin_indexes()? } else { StatsDelta::default() };
            // A program that knows less must not meet rows that it cannot read.
            tree.run(|tx| {
                if format < 5 {
                    (tx.delta.corrupt, tx.delta.lost) = (counted.corrupt, counted.lost);
                }
                if format < 7 {
                    tx.delta.adopt_recount(&counted);
                }
                tx.delta.touched = true;
                tx.inner.put(keys::FORMAT, &encode(&FORMAT));
                tx.inner.put(keys::EVENTS_SEALED, &encode(&events_sealed));
                Ok(())
            })?;
        }
        tree.open_quotas()?;
        tree.open_coverage()?;
        Ok(tree)
    }

    fn initialise(&self, now: Timestamp) -> Result<(), MetadataError> {
        self.run(|tx| {
            tx.inner.put(keys::FORMAT, &encode(&FORMAT));
            let root = new_inode(&NewNode {
                kind: FileKind::Directory,
                mode: 0o755,
                // Who makes the volume owns its root.
                uid: rustix::process::geteuid().as_raw(),
                gid: rustix::process::getegid().as_raw(),
                umask: None,
                rdev: 0,
                target: Vec::new(),
                now,
            });
            tx.delta.inode(None, Some(&root));
            tx.put_inode(Ino::ROOT, &root);
            Ok(())
        })
    }
}
